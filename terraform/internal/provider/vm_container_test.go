package provider

import (
	"encoding/json"
	"testing"

	"github.com/hashicorp/terraform-plugin-framework/diag"
	"github.com/hashicorp/terraform-plugin-framework/types"
	"github.com/hashicorp/terraform-plugin-go/tftypes"
)

func encodedVm(t *testing.T, model vm) tftypes.Value {
	var diagnostics diag.Diagnostics
	raw := vms.encode(t.Context(), &model, &diagnostics)
	if diagnostics.HasError() {
		t.Fatal(diagnostics)
	}
	return raw
}

func TestOnlyADifferentContainerReplacesAVm(t *testing.T) {
	mounting := func(readOnly *bool) *container {
		return &container{Mounts: []mount{{Path: "/data", ReadOnly: readOnly}}}
	}
	running := []string{"serve"}
	for name, each := range map[string]struct {
		old                vm
		planned            *container
		imported, replaces bool
	}{
		"a command":             {old: vm{ContainerCommand: running}, planned: &container{Command: []string{"sh"}}, replaces: true},
		"an empty entry point":  {old: vm{ContainerCommand: running}, planned: &container{Entrypoint: []string{}}, replaces: true},
		"an empty variable":     {old: vm{ContainerCommand: running}, planned: &container{Env: map[string]string{"A": ""}}, replaces: true},
		"a removal":             {old: vm{ContainerCommand: running, Container: mounting(nil)}, replaces: true},
		"a read-only mount":     {old: vm{ContainerCommand: running, Container: mounting(nil)}, planned: mounting(ptr(true)), replaces: true},
		"a stated default":      {old: vm{ContainerCommand: running, Container: mounting(nil)}, planned: mounting(ptr(false))},
		"empty settings":        {old: vm{ContainerCommand: running}, planned: &container{Command: []string{}, Env: map[string]string{}}},
		"an imported container": {old: vm{ContainerCommand: running}, planned: mounting(nil), imported: true},
		"another imported VM":   {planned: mounting(nil), imported: true, replaces: true},
		"an ordinary VM":        {},
	} {
		c := change{state: fields(encodedVm(t, each.old)), plan: fields(encodedVm(t, vm{Container: each.planned})), imported: each.imported}
		c.old, _ = containerAttribute.GetType().ValueFromTerraform(t.Context(), c.state["container"])
		c.new, _ = containerAttribute.GetType().ValueFromTerraform(t.Context(), c.plan["container"])
		if replacesIfContainerDiffers(&c); c.replace != each.replaces {
			t.Errorf("%s: replaces is %v", name, c.replace)
		}
	}
}

func TestAnImportTakesATimeToLiveOnlyIfTheVmExpires(t *testing.T) {
	for _, expiresAt := range []*string{nil, ptr("2030-01-01T00:00:00Z")} {
		c := change{old: types.Int64Null(), new: types.Int64Value(60), state: fields(encodedVm(t, vm{ExpiresAt: expiresAt})), imported: true}
		if replacesUnlessImportedWith("expires_at")(&c); c.replace != (expiresAt == nil) {
			t.Errorf("with the expiry %q, replaces is %v", value(expiresAt), c.replace)
		}
	}
}

func TestAnImageThatIsNotKnownYetReplacesOnlyAContainer(t *testing.T) {
	for expected, command := range map[string][]string{"image": {"serve"}, "": nil} {
		prior := encodedVm(t, vm{Image: ptr("app"), ContainerCommand: command})
		change := plannedChange{prior: prior, planned: withText(prior, "image", tftypes.UnknownValue)}
		if found := otherContainerImage(t.Context(), &session{}, change); found != expected {
			t.Errorf("with the command %v, it is replaced by %q", command, found)
		}
	}
}

func TestAnEmptyEntryPointIsSent(t *testing.T) {
	sent, err := json.Marshal((&container{Entrypoint: []string{}, Command: []string{"ls"}}).request())
	if err != nil || string(sent) != `{"entrypoint":[],"command":["ls"]}` {
		t.Errorf("the request is %s (%v)", sent, err)
	}
}
