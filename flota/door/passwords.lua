-- Passwords as `htpasswd` hashes them unless told otherwise: apr1, of which crypt(3), and so HAProxy, knows nothing.
-- The algorithm is that of apr_md5.c in Apache's apr-util. Also its unsalted SHA-1, {SHA}.

local ALPHABET = "./0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz"

local function text(value, length)
    local letters = {}
    for _ = 1, length do
        local digit = value % 64 + 1
        letters[#letters + 1] = ALPHABET:sub(digit, digit)
        value = math.floor(value / 64)
    end
    return table.concat(letters)
end

local function apr1(md5, password, salt)
    local mixed = md5(password .. salt .. password)
    local first = password .. "$apr1$" .. salt
    for left = #password, 1, -16 do
        first = first .. mixed:sub(1, math.min(left, 16))
    end
    local length = #password
    while length > 0 do
        first = first .. (length % 2 == 1 and "\0" or password:sub(1, 1))
        length = math.floor(length / 2)
    end
    local digest = md5(first)
    for round = 0, 999 do
        local odd = round % 2 == 1
        digest = md5((odd and password or digest) .. (round % 3 ~= 0 and salt or "") ..
            (round % 7 ~= 0 and password or "") .. (odd and digest or password))
    end
    local byte = {digest:byte(1, 16)}
    local found = ""
    for _, three in ipairs({{1, 7, 13}, {2, 8, 14}, {3, 9, 15}, {4, 10, 16}, {5, 11, 6}}) do
        found = found .. text(byte[three[1]] * 65536 + byte[three[2]] * 256 + byte[three[3]], 4)
    end
    return "$apr1$" .. salt .. "$" .. found .. text(byte[12], 2)
end

-- Whether the request has the name and password of one of the list's users.
core.register_fetches("password", function(request, list)
    local said = (request.f:req_fhdr("authorization") or ""):match("^[Bb]asic +(%S+)$")
    local name, password = (said and request.c:b64dec(said) or ""):match("^([^:]*):(.*)$")
    local hash = name and SETTINGS[list][name] and SETTINGS[list][name][1]
    if not hash then
        return 0
    end
    if hash:sub(1, 5) == "{SHA}" then
        return "{SHA}" .. request.c:base64(request.c:digest(password, "sha1")) == hash and 1 or 0
    end
    local function md5(data)
        return request.c:digest(data, "md5")
    end
    return apr1(md5, password, hash:match("^%$apr1%$([^$]*)%$")) == hash and 1 or 0
end)
