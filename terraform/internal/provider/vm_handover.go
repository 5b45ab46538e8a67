package provider

// A resource that refers to a VM by its name has no planned change when that VM is replaced. The new VM therefore takes over
// the volumes, floating IPs and port forwards that the old one still had at its deletion.

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"

	"hearth.internal/sdk/api"
)

type handovers struct {
	// A handover for each PROJECT/VM that this apply has deleted.
	byVm sync.Map
	// Each PROJECT/FLOATING_IP that this apply has attached or detached. Its configuration has the last word.
	changedIPs sync.Map
}

type handover struct {
	volumes     []string
	floatingIPs []api.VmFloatingIp
	forwards    []*portForward
	// Why the list of forwards may be incomplete.
	listError error
}

func (s *session) saveHandover(ctx context.Context, project, name string) error {
	if s.IsDryRun() {
		return nil
	}
	found, err := s.GetVM(ctx, project, name)
	if err != nil {
		return err
	}
	saved := handover{floatingIPs: found.FloatingIps}
	for _, volume := range found.Volumes {
		isDataDisk := slices.ContainsFunc(found.DataDisks, func(disk api.VmDataDisk) bool { return disk.Volume == volume })
		// The successor's own `mounts` say what it mounts.
		isMounted := slices.ContainsFunc(value(found.Container).Mounts, func(m api.Mount) bool { return value(m.Volume) == volume })
		if !isDataDisk && !isMounted && volume != value(found.BootVolume) {
			saved.volumes = append(saved.volumes, volume)
		}
	}
	var addresses []api.FloatingIp
	addresses, saved.listError = s.AllFloatingIPs(ctx, project)
	for _, address := range addresses {
		for _, forward := range address.Forwards {
			if forward.VM == name {
				saved.forwards = append(saved.forwards, &portForward{
					Project: &project, FloatingIP: address.Name, Protocol: forward.Protocol, Port: forward.Port,
					LastPort: &forward.LastPort, VM: name, NIC: &forward.NIC, TargetPort: &forward.TargetPort,
				})
			}
		}
	}
	s.handovers.byVm.Store(project+"/"+name, saved)
	return nil
}

// takeHandover only warns of a failure, because the new VM is intact and the next plan shows what it lacks.
func (s *session) takeHandover(ctx context.Context, project, name string) {
	if s.IsDryRun() {
		return
	}
	stored, exists := s.handovers.byVm.LoadAndDelete(project + "/" + name)
	if !exists {
		return
	}
	saved := stored.(handover)
	err := saved.listError
	for _, volume := range saved.volumes {
		attachment := volumeAttachment{Project: &project, Volume: volume, VM: name}
		err = errors.Join(err, attachment.create(ctx, s))
	}
	for _, address := range saved.floatingIPs {
		err = errors.Join(err, s.attachIfFree(ctx, project, address, name))
	}
	for _, forward := range saved.forwards {
		err = errors.Join(err, forward.create(ctx, s))
	}
	if err != nil {
		s.diagnostics.AddWarning(fmt.Sprintf("VM %s lacks something that its predecessor had", name), err.Error()+"\n\nApply again.")
	}
}

// attachIfFree leaves alone a floating IP that the same apply has changed or deleted.
func (s *session) attachIfFree(ctx context.Context, project string, address api.VmFloatingIp, vm string) error {
	if _, isChanged := s.handovers.changedIPs.Load(project + "/" + address.Name); isChanged {
		return nil
	}
	current, err := s.GetFloatingIP(ctx, project, address.Name)
	if api.IsNotFound(err) {
		return nil
	}
	if err != nil || current.VM != nil {
		return err
	}
	_, err = s.AttachFloatingIP(ctx, project, address.Name, api.FloatingIpAttach{VM: vm, NIC: &address.NIC})
	return err
}
