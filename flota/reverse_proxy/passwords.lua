-- Basic authentication. Sets txn.password to 1 for a correct password and to 2 for a wrong one, and leaves it unchanged
-- if there is no verdict. Hashing would block this thread, so another process does it (password_checker.py).

-- Seconds; longer than the checker's own timeout.
local TIMEOUT = 30
local CORRECT, WRONG = 1, 2
local VERDICTS = { correct = CORRECT, wrong = WRONG }

core.register_action("password", { "http-req" }, function(txn, users, route)
    local encoded = (txn.f:req_fhdr("authorization") or ""):match("^[Bb][Aa][Ss][Ii][Cc] +(%S+)$")
    local name, password = (encoded and txn.c:b64dec(encoded) or ""):match("^([^:]*):(.*)$")
    local hash = name and SETTINGS[users][name]
    if not hash then
        txn:set_var("txn.password", WRONG)
        return
    end
    local settings = SETTINGS[route]
    local fields = { settings.service[1], route, txn.f:src() or "-", hash[1], txn.c:hex(password) or "" }
    local socket = core.tcp()
    socket:settimeout(TIMEOUT)
    txn:set_var("txn.is_waiting", true)
    local sent = socket:connect(settings.checker[1]) and socket:send(table.concat(fields, " ") .. "\n")
    local verdict = sent and VERDICTS[socket:receive("*l") or ""]
    txn:unset_var("txn.is_waiting")
    socket:close()
    if verdict then
        txn:set_var("txn.password", verdict)
    end
end, 2)
