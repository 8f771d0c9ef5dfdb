-- Loads the route settings for the other scripts (files.py): SETTINGS[key][name] is a list of strings.
-- SETTINGS_FILE, ASK_SOCKET and HELD_FILE are defined by a line that configuration.py prepends.

SETTINGS = {}

local function unescaped(text)
    return (text:gsub("%%(%x%x)", function(code) return string.char(tonumber(code, 16)) end))
end

for line in io.lines(SETTINGS_FILE) do
    local key, name, value = line:match("^(%S+) (%S+) (%S*)$")
    name = unescaped(name)
    SETTINGS[key] = SETTINGS[key] or {}
    SETTINGS[key][name] = SETTINGS[key][name] or {}
    table.insert(SETTINGS[key][name], unescaped(value))
end
