-- A request for a service that sleeps waits here until a task is ready. The worker is notified through a socket (sleeping.py),
-- and has the managers start one.

local BELL = "abns@flota-front-door"
-- Seconds; what is not there by then is answered as if there were no task.
local LONGEST = 60
-- When the worker was last notified for a backend: once a second is enough.
local rung = {}
-- Another process has taken over, and only that one gets new tasks.
local replaced = false

core.register_action("wait", { "http-req" }, function(txn, backend)
    local ends = core.now().sec + LONGEST
    -- Milliseconds. Who has waited for long looks less often: many may wait for what never comes.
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
