-- Reads one page of a log, and records that the log has a reader.
--
-- KEYS: the stream or the archive, the running marker
-- ARGV: ID of the last entry that the reader has, size of a page in bytes
-- Reply: {1 if the run is running, 1 if the page is full, the data of each entry...}
local stream, marker = KEYS[1], KEYS[2]
local after, room = ARGV[1], tonumber(ARGV[2])

local state = redis.call('GET', marker)
if state == '0' then
  -- A full or read-only Redis refuses this write, but can still serve the page.
  redis.pcall('SET', marker, '1', 'KEEPTTL')
end

-- XREAD limits only the number of entries. Small steps limit the size of the reply.
local reply, step = {state and 1 or 0, 0}, 4
repeat
  local found = redis.call('XREAD', 'COUNT', step, 'STREAMS', stream, after)
  local entries = found and found[1] and found[1][2] or {}
  for _, entry in ipairs(entries) do
    local data = entry[2][2]
    reply[#reply + 1] = data
    after, room = entry[1], room - #data
  end
until #entries < step or room <= 0
reply[2] = room <= 0 and 1 or 0
return reply
