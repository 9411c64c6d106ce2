// Package redislockers checks rules that redislock and redsynclock implement separately, and must both
// follow. It contains only tests.
package redislockers
