package provider

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math/big"
	"path"
	"strconv"
	"strings"

	"github.com/hashicorp/terraform-plugin-framework-validators/int64validator"
	"github.com/hashicorp/terraform-plugin-framework/attr"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema"
	"github.com/hashicorp/terraform-plugin-framework/types"

	"hearth.internal/sdk/api"
)

var portForwards = &kind[portForward, *portForward]{
	name: "port_forward", description: "A port, or a range of ports, of a floating IP that leads to a VM.",
	derived: map[string][]string{"vm_id": {"vm"}},
	attributes: attributes{
		"project":     projectAttribute,
		"floating_ip": text(required, "Name or ID of a detached IPv4 floating IP.", equivalent(path.Base), replaces),
		"protocol":    oneOf(text(required, "`tcp` or `udp`.", replaces), "tcp", "udp"),
		"port":        portNumber(required, "The port of the floating IP, or the first of a range.", replaces),
		"last_port":   portNumber(optional, "The last port of a range, which keeps its ports.", replacesOrDefaultsTo("port")),
		"vm":          text(required, "Name or ID of the VM.", orID("vm_id"), replacesUnlessNamed),
		"nic":         number(optional, "Index of that VM's NIC. Default: 0.", replacesOrDefaultsTo("")),
		"target_port": portNumber(optional, "The port of the VM. Default: `port`.", replacesOrDefaultsTo("port")),
		"vm_id":       computed("ID of the VM.", stable),
	},
}

func portNumber(p presence, description string, modifiers ...modifier) schema.Attribute {
	attribute := number(p, description, modifiers...)
	attribute.Validators = append(attribute.Validators, int64validator.Between(1, 65535))
	return attribute
}

// replacesOrDefaultsTo is `replaces` for a number whose default is another attribute, or without one 0. Spelling out the
// default replaces nothing.
func replacesOrDefaultsTo(other string) modifier {
	return func(c *change) {
		var byDefault big.Float
		if given, exists := c.state[other]; exists {
			_ = given.As(&byDefault)
		}
		effective := func(v attr.Value) attr.Value {
			if v.IsNull() {
				number, _ := byDefault.Int64()
				return types.Int64Value(number)
			}
			return v
		}
		c.replace = !effective(c.new).Equal(effective(c.old))
	}
}

type portForward struct {
	common
	Project    *string `tfsdk:"project"`
	FloatingIP string  `tfsdk:"floating_ip"`
	Protocol   string  `tfsdk:"protocol"`
	Port       int64   `tfsdk:"port"`
	LastPort   *int64  `tfsdk:"last_port"`
	VM         string  `tfsdk:"vm"`
	NIC        *int64  `tfsdk:"nic"`
	TargetPort *int64  `tfsdk:"target_port"`
	VMID       *string `tfsdk:"vm_id"`
}

func (f *portForward) locate(id string) (err error) {
	parts := strings.Split(id, "/")
	if len(parts) == 4 {
		f.Project, f.FloatingIP, f.Protocol = &parts[0], parts[1], parts[2]
		f.Port, err = strconv.ParseInt(parts[3], 10, 32)
	}
	if err != nil || f.Port < 1 {
		return errors.New("expected PROJECT/FLOATING_IP/PROTOCOL/PORT")
	}
	return nil
}

func (f *portForward) found() {
	f.ID = ptr(fmt.Sprintf("%s/%s/%s/%d", *f.Project, path.Base(f.FloatingIP), f.Protocol, f.Port))
}

func (f *portForward) create(ctx context.Context, s *session) error {
	vm, err := s.referencedVm(ctx, s.project(&f.Project), f.VM)
	if err != nil {
		return err
	}
	_, err = s.CreatePortForward(ctx, *f.Project, path.Base(f.FloatingIP), api.PortForwardCreate{
		Protocol: f.Protocol, Port: f.Port, LastPort: f.LastPort, VM: vm.Name, NIC: f.NIC, TargetPort: f.TargetPort,
	})
	if err == nil {
		f.found()
	}
	return err
}

func (f *portForward) read(ctx context.Context, s *session) error {
	project, name := s.project(&f.Project), path.Base(f.FloatingIP)
	if f.FloatingIP != name && f.FloatingIP != project+"/"+name {
		return fmt.Errorf("the floating IP %q is not in the project %q; set `project`", f.FloatingIP, project)
	}
	ip, err := s.GetFloatingIP(ctx, project, name)
	if err != nil {
		return err
	}
	for _, found := range ip.Forwards {
		if found.Protocol != f.Protocol || found.Port != f.Port {
			continue
		}
		// The forward of a deleted VM is deleted too, so a VM that is not found means the same.
		vm, err := s.GetVM(ctx, project, found.VM)
		if err != nil {
			return err
		}
		unlessPort := func(port int64) *int64 { return changed(&port, &f.Port) }
		f.found()
		f.VM, f.VMID, f.NIC = vm.Name, &vm.ID, nonZero(found.NIC)
		f.LastPort, f.TargetPort = unlessPort(found.LastPort), unlessPort(found.TargetPort)
		return nil
	}
	return api.NotFound("the floating IP %q does not forward %s:%d", name, f.Protocol, f.Port)
}

func (f *portForward) update(ctx context.Context, s *session, old *portForward) error {
	isOther, err := s.isOtherVm(ctx, *f.Project, cmp.Or(value(f.VMID), f.VM), old.VMID)
	if !isOther {
		return err
	}
	return rebind(ctx, s, f, old)
}

func (f *portForward) delete(ctx context.Context, s *session) error {
	return s.DeletePortForward(ctx, *f.Project, path.Base(f.FloatingIP), f.Protocol, fmt.Sprint(f.Port))
}
