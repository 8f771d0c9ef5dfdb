-- Rate limits with bursts: a token bucket for each client, kept as the time at which it is full again (GCRA).

-- Clients of a limit are kept in two generations of this size, so memory is bounded.
local GENERATION = 50000
local limits = {}

core.register_fetches("within_rate", function(request, key)
    local settings = SETTINGS[key]
    local limit = limits[key]
    if not limit then
        limit = { interval = 1 / tonumber(settings.rate[1]), burst = tonumber(settings.burst[1]), new = {}, old = {}, count = 0 }
        limits[key] = limit
    end
    local client = request.f:src() or ""
    if settings.header then
        client = request.c:digest((request.f:req_fhdr(settings.header[1]) or "") .. ".", "sha1")
    end
    local clock = core.now()
    local now = clock.sec + clock.usec / 1e6
    local full_at = math.max(limit.new[client] or limit.old[client] or now, now)
    -- Traefik delays a request that is at most this many seconds early. Here it is admitted at once.
    local early = math.min(limit.interval, 1) / 2
    if full_at - now > (limit.burst - 1) * limit.interval + early then
        return 0
    end
    if not limit.new[client] then
        if limit.count == GENERATION then
            limit.old, limit.new, limit.count = limit.new, {}, 0
        end
        limit.count = limit.count + 1
    end
    limit.new[client] = full_at + limit.interval
    return 1
end)
