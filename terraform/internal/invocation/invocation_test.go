package invocation

import (
	"os"
	"testing"
	"testing/fstest"
)

func TestCommandLines(t *testing.T) {
	for _, c := range []struct {
		line, planArguments string
		destroys, replaces  bool
	}{
		{line: ""},
		{line: "tofu plan -out destroy"},
		{line: "tofu -chdir=prod destroy", destroys: true},
		{line: `"C:\Program Files\tofu.exe" apply --destroy`, destroys: true},
		{line: "tofu plan", planArguments: "-destroy", destroys: true},
		{line: "tofu apply", planArguments: "-destroy"},
		{line: "tofu plan -destroy=false", planArguments: "-destroy"},
		{line: "tofu plan -replace module.a.hearth_vm.web[0]", replaces: true},
		{line: "tofu plan", planArguments: "-replace='hearth_vm.web'", replaces: true},
		{line: "tofu plan -replace=hearth_vm_nic.web -target=hearth_vm.web -replace"},
	} {
		got := parse(words(c.line), func(name string) string { return map[string]string{"TF_CLI_ARGS_plan": c.planArguments}[name] })
		if got.Destroys != c.destroys || got.Replaces("hearth_vm") != c.replaces {
			t.Errorf("%+v: got %+v", c, got)
		}
	}
}

func TestTriggersInAChildModule(t *testing.T) {
	t.Setenv("TF_DATA_DIR", "")
	for file, want := range map[string]bool{"child/main.tf": true, "child/README.md": false, "unused/main.tf": false} {
		t.Chdir(t.TempDir())
		err := os.CopyFS(".", fstest.MapFS{
			".terraform/modules/modules.json": {Data: []byte(`{"Modules": [{"Key": "a", "Dir": "child"}]}`)},
			file:                              {Data: []byte("replace_triggered_by = []")},
		})
		if err != nil || HasReplaceTriggers() != want {
			t.Errorf("%s: want %v (%v)", file, want, err)
		}
	}
}
