-- Appends entries to a log and renews its lifetime. It is safe to repeat.
--
-- KEYS: the owner's latest run, the stream, the archive, the running marker
-- ARGV: run, 1 to open the log, number of earlier entries, lifetime of the marker in ms (0 ends
--       the run), lifetime of the log in ms, number of segments, the ID and the data of each
--       segment, then the data of each entry
-- Reply: 1 if the log was read since the last call, 0 if not, -1 if earlier entries are missing
local latest, stream, archive, marker = KEYS[1], KEYS[2], KEYS[3], KEYS[4]
local run, open, after, running, life = ARGV[1], ARGV[2], tonumber(ARGV[3]), ARGV[4], ARGV[5]
local firstSegment, firstEntry = 7, 7 + 2 * ARGV[6]

-- The last ID is the length. XLEN would need an ACL right that no other feature needs.
local length = 0
local found = redis.call('XREAD', 'STREAMS', stream, math.max(after - 1, 0) .. '-0')
if found and found[1] then
  local entries = found[1][2]
  length = tonumber(string.match(entries[#entries][1], '^%d+'))
end
if length < after then
  redis.call('DEL', marker)
  return -1
end
if length == after then
  for i = firstSegment, firstEntry - 1, 2 do
    redis.call('XADD', archive, ARGV[i], '', ARGV[i + 1])
  end
  if firstEntry > firstSegment then
    redis.call('DEL', stream)
  end
  for i = firstEntry, #ARGV do
    redis.call('XADD', stream, (after + 1 + i - firstEntry) .. '-0', '', ARGV[i])
  end
end
redis.call('PEXPIRE', stream, life)
redis.call('PEXPIRE', archive, life)
if open == '1' or redis.call('GET', latest) == run then
  redis.call('SET', latest, run, 'PX', life)
end

if running == '0' then
  redis.call('DEL', marker)
  return 0
end
return redis.call('SET', marker, '0', 'PX', running, 'GET') == '1' and 1 or 0
