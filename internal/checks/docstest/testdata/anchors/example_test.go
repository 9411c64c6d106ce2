package anchors_test

func Example()                {}
func Example_twoPools()       {}
func ExampleNewPool()         {}
func ExamplePool_Take_twice() {}
func ExampleMissing()         {}
