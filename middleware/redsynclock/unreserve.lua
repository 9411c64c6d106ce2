-- Deletes a reservation if it belongs to a ticket.
--
-- KEYS[1]  the reservation, as in confirm.lua
-- ARGV[1]  the ticket
--
-- Returns the number of deleted keys.

if string.match(redis.call('GET', KEYS[1]) or '', '^%d+') == ARGV[1] then
  return redis.call('DEL', KEYS[1])
end
return 0
