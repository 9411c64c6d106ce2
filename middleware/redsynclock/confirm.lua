-- Follows the SET NX of an attempt. It applies the reservation rules of
-- lockcore.FairBackend, and issues the next fence. Without a SET NX, it only
-- reserves the key.
--
-- KEYS[1]  the mutex
-- KEYS[2]  the reservation: "<ticket> <token of the holder at that time>", or
--          "0 " while reservations are paused
-- KEYS[3]  the previous fence; absent on a quorum
-- ARGV[1]  the attempt's token
-- ARGV[2]  how long to keep the fence, in milliseconds
-- ARGV[3]  the attempt's ticket; this and the next arguments are optional
-- ARGV[4]  the TTL of a reservation, in milliseconds
-- ARGV[5]  the pause between reservations, in milliseconds
--
-- If the token holds the mutex, returns max(previous + 1, microseconds since
-- 1970), or 1 on a quorum. Otherwise returns -1 if the ticket has the
-- reservation, and else 0.

local holder = redis.call('GET', KEYS[1])
local reservation = redis.call('GET', KEYS[2])
local ticket = ARGV[3]
local reservedFor, reservedBehind
if reservation then
  reservedFor, reservedBehind = string.match(reservation, '^(%d+) (.*)')
end
local first = not reservedFor or (ticket and tonumber(ticket) <= tonumber(reservedFor))

if holder ~= ARGV[1] then
  if ticket and first then
    redis.call('SET', KEYS[2], ticket .. ' ' .. (holder or ''), 'PX', ARGV[4])
    return -1
  end
  return 0
end

-- If the reservation is newer than the lock, this call can be a delayed copy of
-- a call that has confirmed the lock. It must then not delete the mutex.
if not first and reservedFor ~= '0' and reservedBehind ~= holder then
  redis.call('DEL', KEYS[1])
  return 0
end
if reservedFor and first then
  redis.call('SET', KEYS[2], '0 ', 'PX', ARGV[5])
end
if not KEYS[3] then
  return 1
end

local time = redis.call('TIME')
local now = time[1] .. string.sub('00000' .. time[2], -6)
local previous = tonumber(redis.call('SET', KEYS[3], now, 'PX', ARGV[2], 'GET') or '') or 0
local fence = tonumber(now)
if previous >= fence then
  fence = previous + 1
  redis.call('SET', KEYS[3], string.format('%.0f', fence), 'PX', ARGV[2])
end
return fence
