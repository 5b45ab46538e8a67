package provider

import (
	"maps"
	"reflect"
	"slices"
	"testing"

	"github.com/hashicorp/terraform-plugin-framework/attr"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema"
	"github.com/hashicorp/terraform-plugin-framework/types"
	"github.com/hashicorp/terraform-plugin-go/tftypes"
)

// Every attribute that can destroy a VM, a volume or what VMs are in, and why it cannot change in place.
var replacingAttributes = map[string]string{
	"vm.project":              "a resource cannot leave its project",
	"vm.hypervisor":           "each hypervisor has its own disk format",
	"vm.kernel":               "the API cannot change it",
	"vm.container":            "the API cannot change it",
	"vm.ttl":                  "the API cannot change it",
	"vm.boot_volume":          "if the volume itself is replaced, the VM must release it first",
	"volume.project":          "a resource cannot leave its project",
	"volume.image":            "it is the volume's contents",
	"volume.source":           "it is the volume's contents",
	"volume.snapshot":         "a snapshot never becomes writable",
	"network.project":         "a resource cannot leave its project",
	"network.name":            "it identifies the network; its VMs move to the new one",
	"placement_group.project": "a resource cannot leave its project",
	"placement_group.name":    "it identifies the group; its VMs join the new one",
}

func TestOnlyTheListedAttributesReplaceAResource(t *testing.T) {
	var found []string
	for kind, all := range map[string]attributes{
		vms.name: vms.attributes, volumes.name: volumes.attributes, networks.name: networks.attributes,
		placementGroups.name: placementGroups.attributes,
	} {
		for name, attribute := range all {
			if canReplace(t, attribute) {
				found = append(found, kind+"."+name)
			}
		}
	}
	slices.Sort(found)
	if listed := slices.Sorted(maps.Keys(replacingAttributes)); !slices.Equal(found, listed) {
		t.Errorf("these attributes replace their resource:\n%v\nbut these are listed:\n%v", found, listed)
	}
}

// canReplace tells whether a change from a known value to an unknown one does.
func canReplace(t *testing.T, attribute schema.Attribute) bool {
	unknown, err := attribute.GetType().ValueFromTerraform(t.Context(),
		tftypes.NewValue(attribute.GetType().TerraformType(t.Context()), tftypes.UnknownValue))
	if err != nil {
		t.Fatal(err)
	}
	var old attr.Value = types.StringValue("old")
	c := change{old: old, new: unknown, configured: unknown}
	modifiers := reflect.ValueOf(attribute).FieldByName("PlanModifiers")
	for index := range modifiers.Len() {
		modifiers.Index(index).Interface().(modifier)(&c)
	}
	return c.replace
}
