package redsynclock

const DefaultTimeout = defaultTimeout
