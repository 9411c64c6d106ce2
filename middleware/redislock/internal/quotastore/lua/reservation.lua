-- The common start of the quota scripts. internal/reservations/subject.go implements
-- the same rules in memory.
--
-- KEYS[1]  quota  hash with three kinds of fields:
--            <limit name> -> "<window start> <spent> <previous start> <previous spent>"
--            =<ID>        -> "<tokens>", then " <kind> <limit name> <window start>" for each
--                            charged limit; or "x" if it has ended while a reserve command may
--                            still arrive, or if the ID belongs to an adjustment
--            ~<limit name> -> "<second>:<window start> <settled tokens>", a cache for denials
-- KEYS[2]  held   zset: reservation ID -> expiry time
-- ARGV[1]  current time, or "" for the server's time
-- ARGV[2]  reservation ID
-- Times are in ms since 1970. A kind is r (requests), t (tokens) or s (slots).
--
-- A server with full memory must still settle and renew reservations, so the first write
-- of those scripts is a deletion. The zset must live as long as the hash, because the
-- sweep finds old reservation fields through the zset.

local call, format = redis.call, string.format
local now = tonumber(ARGV[1])
if not now then
  local time = call('TIME')
  now = time[1] * 1000 + math.floor(time[2] / 1000)
end
local id, field = ARGV[2], '=' .. ARGV[2]

-- How long an expired reservation is kept, and how long a cancelled ID is refused, in ms.
local retention, tombstone_life = 600000, 10000
