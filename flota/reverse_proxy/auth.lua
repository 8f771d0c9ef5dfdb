-- Forward authentication, as in Traefik's forwardAuth: an auth service decides on each request. A 2xx response admits
-- the request (txn.admitted). Any other response is sent to the client.

local SOCKET = ASK_SOCKET .. (os.getenv("FLOTA_PROCESS") or "")
local SECONDS = 30
-- Bytes of a refusal's headers and body that fit into HAProxy's buffer.
local LARGEST = 20000

local function set_of(names)
    local found = {}
    for _, name in ipairs(names) do
        found[name] = true
    end
    return found
end

local HOP_BY_HOP = set_of({ "connection", "keep-alive", "te", "trailer", "transfer-encoding", "upgrade", "content-length",
    "expect", "proxy-connection", "host", "x-flota-backend" })
-- Headers that the reverse proxy sets. The auth service always gets them.
local FORWARDED = set_of({ "x-forwarded-for", "x-forwarded-proto", "x-forwarded-port", "x-real-ip" })

-- Whether a list has the name; an entry that ends in * is a prefix.
local function has(list, name)
    for _, entry in ipairs(list or {}) do
        if entry == name or (entry:sub(-1) == "*" and name:sub(1, #entry - 1) == entry:sub(1, -2)) then
            return true
        end
    end
    return false
end

-- Returns the normalized host, because the auth service's rules match on it.
local function host_of(txn)
    return ((txn.f:req_fhdr("x-forwarded-host") or ""):lower():gsub("%.+$", ""):gsub("%.+:", ":"))
end

local function url_of(txn)
    return (txn.f:req_fhdr("x-forwarded-proto") or "http") .. "://" .. host_of(txn) .. (txn.f:pathq() or "/")
end

local function escaped_url(txn)
    return (url_of(txn):gsub("[^%w._~-]", function(one) return ("%%%02X"):format(one:byte()) end))
end

-- Builds the request to the auth service. With `page`, it requests that path, as Traefik's `errors` middleware does.
local function question(txn, settings, headers, page)
    local method, uri, host = txn.f:method(), txn.f:pathq() or "/", host_of(txn)
    local own = {
        ["x-forwarded-method"] = method, ["x-forwarded-host"] = host, ["x-forwarded-uri"] = uri, ["x-original-method"] = method,
        ["x-original-url"] = url_of(txn), ["x-forwarded-prefix"] = txn:get_var("txn.prefix"),
    }
    local lines = {
        (settings.keep_method and not page and method or "GET") .. " " .. (page or settings.target[1]) .. " HTTP/1.1",
        "host: " .. (page and host or settings.host[1]), "connection: close", "x-flota-backend: " .. settings.backend[1],
    }
    for name, value in pairs(own) do
        lines[#lines + 1] = name .. ": " .. value
    end
    local given = not page and settings.given
    for name, values in pairs(headers) do
        local is_forged = name:match("^x%Wforwarded%W") or name:match("^x%Woriginal%W")
        if FORWARDED[name] or (not HOP_BY_HOP[name] and not is_forged and (not given or has(given, name))) then
            for index = 0, #values do
                lines[#lines + 1] = name .. ": " .. values[index]
            end
        end
    end
    return table.concat(lines, "\r\n") .. "\r\n\r\n"
end

-- Returns the status and the headers as a list of pairs, or nil if the response is incomplete.
local function read_head(socket)
    local status = tonumber((socket:receive("*l") or ""):match("^HTTP/1%.%d (%d%d%d)"))
    local headers = {}
    while status do
        local line = socket:receive("*l")
        if not line then
            return nil
        elseif line == "" then
            if status < 200 then
                return read_head(socket)
            end
            return status, headers
        end
        local name, value = line:match("^([^:]+):%s*(.*)$")
        headers[#headers + 1] = { name:lower(), value }
    end
end

-- Returns the response body, or "" if it is larger than `room` bytes.
local function read_body(socket, headers, room)
    local length, chunked = nil, false
    for _, header in ipairs(headers) do
        length = header[1] == "content-length" and tonumber(header[2]) or length
        chunked = chunked or header[1] == "transfer-encoding"
    end
    if not chunked then
        return length and length > 0 and length <= room and socket:receive(length) or ""
    end
    local body = ""
    while true do
        local size = tonumber((socket:receive("*l") or ""):match("^%x+") or "0", 16)
        if size == 0 or #body + size > room then
            return size == 0 and body or ""
        end
        body = body .. (socket:receive(size) or "")
        socket:receive("*l")
    end
end

-- Sends a request. Returns the socket, which the caller closes, and the status and headers if the service responded.
local function ask(request)
    local socket = core.tcp()
    socket:settimeout(SECONDS)
    if socket:connect(SOCKET) and socket:send(request) then
        return socket, read_head(socket)
    end
    return socket
end

local function passed_on(txn, socket, status, headers)
    local reply = txn:reply()
    local room = LARGEST
    for _, header in ipairs(headers) do
        room = room - #header[1] - #header[2] - 16
    end
    local body = txn.f:method() == "HEAD" and "" or read_body(socket, headers, room)
    reply:set_status(status)
    for _, header in ipairs(headers) do
        if not HOP_BY_HOP[header[1]] and (body ~= "" or header[1] ~= "content-encoding") then
            reply:add_header(header[1], header[2])
        end
    end
    reply:set_body(body)
    return reply
end

local function refusal(txn, socket, settings, sent, status, headers)
    if status == 401 and settings.sign_in then
        local reply = txn:reply()
        reply:set_status(302)
        reply:add_header("location", (settings.sign_in[1]:gsub("{(%a+)}", { url = escaped_url(txn) })))
        return reply
    end
    local shown = settings["status_" .. status]
    if not shown then
        return passed_on(txn, socket, status, headers)
    end
    local page = settings.page[1]:gsub("{(%a+)}", { url = escaped_url(txn), status = shown[1], originalStatus = status })
    local other, answered, said = ask(question(txn, settings, sent, page))
    local reply = answered and passed_on(txn, other, tonumber(shown[1]), said)
    other:close()
    return reply or passed_on(txn, socket, status, headers)
end

local function admit(txn, settings, sent, headers)
    -- Remove the client's own values of the auth headers in all spellings: a backend may treat -, _ and . alike.
    for name in pairs(sent) do
        if has(settings.removed, (name:gsub("%W", "-"))) then
            txn.http:req_del_header(name)
        end
    end
    local cookies = txn:get_var("txn.cookies") or ""
    for _, header in ipairs(headers) do
        if has(settings.taken, header[1]) and not HOP_BY_HOP[header[1]] then
            txn.http:req_add_header(header[1], header[2])
        elseif header[1] == "set-cookie" and has(settings.cookies, header[2]:match("^[^=]*")) then
            cookies = cookies .. header[2] .. "\n"
        end
    end
    if cookies ~= "" then
        txn:set_var("txn.cookies", cookies)
    end
    txn:set_var("txn.admitted", true)
end

core.register_action("auth", { "http-req" }, function(txn, key)
    local settings, sent = SETTINGS[key], txn.http:req_get_headers()
    local request = question(txn, settings, sent)
    txn:set_var("txn.is_waiting", true)
    local socket, status, headers = ask(request)
    local reply = status and status >= 300 and refusal(txn, socket, settings, sent, status, headers)
    txn:unset_var("txn.is_waiting")
    socket:close()
    if reply then
        txn:done(reply)
    elseif status then
        admit(txn, settings, sent, headers)
    end
end, 1)

core.register_action("auth_cookies", { "http-res" }, function(txn)
    for cookie in txn:get_var("txn.cookies"):gmatch("[^\n]+") do
        txn.http:res_add_header("set-cookie", cookie)
    end
    txn:unset_var("txn.cookies")
end)
