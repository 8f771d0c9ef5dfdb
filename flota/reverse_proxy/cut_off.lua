-- Resets the HTTP/2 stream of a response that its task cuts off. HAProxy 2.6 would end the stream normally (mux_h2.c).
-- It does reset a stream whose message it cannot encode, so this filter appends a response with an invalid status.
--
-- Every request gets a filter, and each callback costs several microseconds. A filter therefore has one callback until
-- the action `watch_end` gives it others, for a response that needs them (frontends.py).

local INVALID_STATUS, ALL_BYTES = 99, 0x7fffffff
-- Each request's filter, by the coroutine that runs both `new` and the request's actions.
local filters = setmetatable({}, { __mode = "k" })
-- HAProxy looks here once to learn which callbacks a filter may have.
local CutOff = { id = "cut-off", flags = filter.FLT_CFG_FL_HTX }

-- HAProxy keeps a stream with a filter for five minutes if it answers by itself and the client has left, unless
-- something wakes the stream again. A script's socket stays open with the stream, and its unread data aborts HAProxy.
local function wake_once(self, txn)
    self.end_analyze = nil
    if not txn.f:srv_id() then
        filter.wake_time(1)
        return filter.WAIT
    end
end

function CutOff.new()
    local made = { end_analyze = wake_once }
    filters[coroutine.running()] = made
    return made
end

-- Without this callback, HAProxy forwards no data. A filter has ALL_BYTES instead, which HAProxy takes for its result.
function CutOff.http_payload() end

-- The response is complete.
function CutOff:http_end()
    self.end_analyze = nil
end

-- `done` raises an error, after which HAProxy would keep the stream of a client that has left until a timeout.
function CutOff:end_analyze(txn, channel)
    if channel:is_resp() then
        pcall(txn.done, txn, { status = INVALID_STATUS })
        -- This reply is never sent. It restores the status for the log and the statistics.
        pcall(txn.done, txn, { status = self.status })
    end
end

core.register_filter("cut_off", CutOff, function(class) return class end)

core.register_action("watch_end", { "http-res" }, function(txn)
    local own = filters[coroutine.running()]
    own.http_payload, own.http_end, own.end_analyze = ALL_BYTES, CutOff.http_end, CutOff.end_analyze
    own.status = txn.f:status()
    filter.register_data_filter(own, txn.res)
end)
