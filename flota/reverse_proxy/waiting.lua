-- Holds a request for a service that has scaled to zero until a task is ready. The script notifies the worker through
-- a socket (sleeping.py), and the worker asks the managers to start a task.

local BELL = "abns@flota-front-door"
-- The maximum wait in seconds. After that, the request fails as for any backend without a task.
local LONGEST = 60
-- When the worker was last notified for a backend: once a second is enough.
local rung = {}
-- Whether a newer process has taken over. Only that process gets new tasks.
local replaced = false

core.register_action("wait", { "http-req" }, function(txn, backend)
    local ends = core.now().sec + LONGEST
    -- Milliseconds. Polling slows down over time, because many requests may wait for a task that never starts.
    local waited = 0
    while txn.f:nbsrv(backend) < 1 and core.now().sec < ends do
        local now = core.now().sec
        if rung[backend] ~= now then
            rung[backend] = now
            replaced = tonumber(core.get_info()["Stopping"]) == 1
            local bell = core.tcp()
            bell:settimeout(1)
            if bell:connect(BELL) then
                bell:send(backend .. "\n")
            end
            bell:close()
        end
        if replaced then
            txn:set_var("txn.replaced", true)
            return
        end
        local pause = math.max(10, waited // 20)
        core.msleep(pause)
        waited = waited + pause
    end
end, 1)
