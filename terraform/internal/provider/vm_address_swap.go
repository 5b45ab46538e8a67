package provider

// VMs that swap addresses wait for each other. One of them ends that by moving to a spare address first.

import (
	"context"
	"errors"
	"net/netip"

	"hearth.internal/sdk/api"
)

// How far from its own address a VM looks for a spare one, in each direction.
const spareAddressRange = 16

// A yielding model can give up, for the time being, what another change waits for.
type yielding[M any] interface {
	// yield returns the function that takes it back, or nil if the planned change gives nothing up.
	yield(ctx context.Context, s *session, planned *M) (restore func() error)
}

func (v *vm) yield(ctx context.Context, s *session, planned *vm) func() error {
	own, err := netip.ParseAddr(value(v.Address))
	if err != nil || changed(planned.Address, v.Address) == nil {
		return nil
	}
	moveTo := func(ctx context.Context, address netip.Addr) error {
		moved, err := s.UpdateNIC(ctx, *v.Project, v.Name, "0", api.NicUpdate{Address: ptr(address.String())})
		if err != nil {
			return err
		}
		return s.Wait(ctx, *v.Project, moved.Operation)
	}
	restore := func() error {
		lasting, cancel := context.WithTimeout(context.WithoutCancel(ctx), defaultTimeouts["read"])
		defer cancel()
		return moveTo(lasting, own)
	}
	above, below := own, own
	for range spareAddressRange {
		above, below = above.Next(), below.Prev()
		for _, candidate := range []netip.Addr{above, below} {
			// Anything but a refusal may have moved it.
			if err := moveTo(ctx, candidate); !errors.As(err, new(*api.Error)) {
				return restore
			}
		}
	}
	return nil
}
