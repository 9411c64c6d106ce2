package toolargs

import (
	"encoding/json"
	"reflect"
)

// A place is the position of a value in the arguments. Its JSON stands between prefix and suffix.
type place struct {
	args                 reflect.Type
	path, prefix, suffix string
}

func (p place) element() place {
	return place{p.args, p.path, p.prefix + "[", "]" + p.suffix}
}

// entry returns the place of a map's value.
func (p place) entry() place {
	return place{p.args, p.path, p.prefix + `{"1":`, "}" + p.suffix}
}

func (p place) property(name string) place {
	quoted, _ := json.Marshal(name)
	return place{p.args, p.path + "/" + name, p.prefix + "{" + string(quoted) + ":", "}" + p.suffix}
}

func (p place) sample(value string) string { return p.prefix + value + p.suffix }
