-- The first element of acquire.lua's reply. acquireCode in scripts.go has the same values.
local ABANDONED = -1
local GRANTED = 1
local BUSY = 2
local QUEUED = 3
local MUST_SUBSCRIBE = 4
local QUEUE_FULL = 5
local SAME_WORK = 6
