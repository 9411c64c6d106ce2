package main

// The tests add this file to the service. It stands for the reader's store of logins.

import "os"

// loggedOut reports whether the test has removed the file that LOGIN_FILE names.
func loggedOut() bool {
	name := os.Getenv("LOGIN_FILE")
	_, err := os.Stat(name)
	return name != "" && err != nil
}
