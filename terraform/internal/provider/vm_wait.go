package provider

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/hashicorp/terraform-plugin-framework/types"
)

// How long a guest may take to get an address from its LAN's DHCP server. Some never ask for one.
const leaseTimeout = 3 * time.Minute

// leasedAtStart expects an address when a VM that has none is started.
func leasedAtStart(c *change) {
	if c.new.IsNull() && !isTrue(c.state["running"]) && !c.plan["running"].Equal(c.state["running"]) {
		c.new = types.StringUnknown()
	}
}

// awaitGuest waits for what `wait_for` names and for the address, after a start.
func (v *vm) awaitGuest(ctx context.Context, s *session) error {
	if !v.Running || value(v.WaitFor) == "running" {
		return nil
	}
	if v.WaitFor != nil {
		if err := s.Poll(ctx, func() (string, error) { return v.bootStatus(ctx, s) }); err != nil {
			return err
		}
	}
	deadline := time.Now().Add(leaseTimeout)
	if limit, exists := ctx.Deadline(); exists && time.Until(limit) < 2*leaseTimeout {
		// A timeout would taint the VM.
		deadline = time.Now().Add(time.Until(limit) / 2)
	}
	return s.Poll(ctx, func() (string, error) {
		found, err := s.GetVM(ctx, *v.Project, v.Name)
		if err != nil || found.Address != nil || found.Network == nil {
			return "", err
		}
		if time.Now().Before(deadline) {
			return "the guest has no address yet", nil
		}
		s.diagnostics.AddWarning("VM "+v.Name+" has no address",
			"Its guest got none from the LAN's DHCP server, so `address` is null for now. Set `wait_for` to `running` to skip this wait.")
		return "", nil
	})
}

func (v *vm) bootStatus(ctx context.Context, s *session) (string, error) {
	switch guest, err := s.GetGuest(ctx, *v.Project, v.Name); {
	case err != nil:
		return "", err
	case guest.Agent == "connected" || (*v.WaitFor == "boot" && guest.Boot == "started"):
		return "", nil
	case guest.Boot == "failed":
		return "", fmt.Errorf("the VM did not boot: %s; check its image, firmware and boot order", value(guest.BootFailure))
	case guest.Agent == "no_channel":
		return "", errors.New("the VM has no guest agent channel to wait on; remove `wait_for`")
	case guest.Boot == "started":
		return "qemu-guest-agent has not started in the guest", nil
	}
	return "the firmware has not started the guest", nil
}
