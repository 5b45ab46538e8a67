// Package invocation finds out what the plugin protocol does not tell a provider about the Terraform process that started it.
//
// `destroy` begins with an ordinary plan, and a forced replacement with an ordinary update. An error in either ends the command.
// What is found here only ever relaxes a plan's checks.
package invocation

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"time"
)

const lookupTimeout = 20 * time.Second

// A Command is what Terraform was asked to do.
type Command struct {
	// Destroys is set for `destroy` and `-destroy`.
	Destroys bool
	replaced []string
}

// Current returns the command of the parent process, or an ordinary plan if its arguments cannot be read.
func Current() Command { return parse(parentArguments(), os.Getenv) }

// Replaces tells whether `-replace` names a resource of this type.
func (c Command) Replaces(resourceType string) bool {
	return slices.ContainsFunc(c.replaced, func(address string) bool { return strings.Contains("."+address, "."+resourceType+".") })
}

func parentArguments() []string {
	parent := strconv.Itoa(os.Getppid())
	command := []string{"ps", "-ww", "-o", "args=", "-p", parent}
	switch runtime.GOOS {
	case "linux":
		line, _ := os.ReadFile("/proc/" + parent + "/cmdline")
		return strings.Split(string(line), "\x00")
	case "windows":
		command = []string{"powershell", "-NoProfile", "-Command", "(Get-CimInstance Win32_Process -Filter ProcessId=" + parent + ").CommandLine"}
	}
	ctx, cancel := context.WithTimeout(context.Background(), lookupTimeout)
	defer cancel()
	line, _ := exec.CommandContext(ctx, command[0], command[1:]...).Output()
	return words(string(line))
}

func words(line string) []string {
	return strings.Fields(strings.NewReplacer(`"`, "", "'", "").Replace(line))
}

func parse(arguments []string, getenv func(string) string) (c Command) {
	at := slices.IndexFunc(arguments, func(word string) bool { return word == "plan" || word == "apply" || word == "destroy" })
	if at < 0 {
		return c
	}
	c.Destroys = arguments[at] == "destroy"
	options := slices.Concat(words(getenv("TF_CLI_ARGS_"+arguments[at])), words(getenv("TF_CLI_ARGS")), arguments[at+1:])
	for index, option := range options {
		switch name, value, hasValue := strings.Cut(option, "="); name {
		case "-destroy", "--destroy":
			c.Destroys, _ = strconv.ParseBool(cmp.Or(value, "true"))
		case "-replace", "--replace":
			if !hasValue && index+1 < len(options) {
				value = options[index+1]
			}
			c.replaced = append(c.replaced, value)
		}
	}
	return c
}

// DataDir returns the directory that `init` has prepared. A provider runs in the root module.
func DataDir() string { return cmp.Or(os.Getenv("TF_DATA_DIR"), ".terraform") }

// HasReplaceTriggers tells whether any module mentions `replace_triggered_by`.
func HasReplaceTriggers() bool {
	type module struct{ Dir string }
	var manifest struct{ Modules []module }
	// There is none without child modules.
	encoded, _ := os.ReadFile(filepath.Join(DataDir(), "modules", "modules.json"))
	_ = json.Unmarshal(encoded, &manifest)
	for _, module := range append(manifest.Modules, module{"."}) {
		files, _ := os.ReadDir(module.Dir)
		for _, file := range files {
			if extension := filepath.Ext(strings.TrimSuffix(file.Name(), ".json")); extension != ".tf" && extension != ".tofu" {
				continue
			}
			if text, _ := os.ReadFile(filepath.Join(module.Dir, file.Name())); bytes.Contains(text, []byte("replace_triggered_by")) {
				return true
			}
		}
	}
	return false
}
