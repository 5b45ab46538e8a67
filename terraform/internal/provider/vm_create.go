package provider

import (
	"cmp"
	"context"
	"fmt"
	"slices"

	"hearth.internal/sdk/api"
)

var cloneAttribute = conflicting(text(optional, "Name or ID of a VM to clone.", orID("source_id")),
	"image", "boot_volume", "data_disks", "address", "mac", "placement_groups", "node_selector", "hypervisor", "kernel", "container", "ttl")

func (v *vm) create(ctx context.Context, s *session) error {
	project := s.project(&v.Project)
	create := v.createFromDisk
	if v.Clone != nil {
		create = v.clone
	}
	if err := create(ctx, s); err != nil {
		return err
	}
	s.takeHandover(ctx, project, v.Name)
	return nil
}

// createFromDisk creates the VM from an image, a boot volume or an empty disk.
func (v *vm) createFromDisk(ctx context.Context, s *session) error {
	project := *v.Project
	image, err := s.imageName(ctx, project, v.Image)
	if err != nil {
		return err
	}
	bootVolume, err := s.nameOfOptional(ctx, "volume", project, v.BootVolume)
	if err != nil {
		return err
	}
	var nics []api.NicCreate
	primary := api.NicCreate{Address: v.Address, MAC: v.MAC, PciAddress: nonZero(value(v.NICPCIAddress)), BootIndex: nonZero(value(v.NICBootIndex))}
	if differs(primary, api.NicCreate{}) {
		primary.Index = ptr[int64](0)
		nics = []api.NicCreate{primary}
	}
	created, err := s.CreateVM(ctx, project, api.VmCreate{
		Name: v.Name, Image: image, BootVolume: bootVolume, VolumeClass: v.VolumeClass, Pool: v.Pool, Cdroms: v.Cdroms,
		Vcpus: v.Vcpus, MemoryBytes: toBytes(v.Memory), DiskBytes: toBytes(v.DiskSize), Settings: v.settings(),
		Network: v.Network, SecurityGroups: v.SecurityGroups, Groups: v.PlacementGroups, NodeSelector: v.NodeSelector,
		Labels: v.Labels, SSHKeys: v.SSHKeys, UserData: v.UserData, UserDataBase64: v.UserDataBase64,
		Hypervisor: v.Hypervisor, HA: &v.HA, Restart: v.RestartPolicy, Start: &v.Running, Nics: nics,
		Description: changedFromZero(v.Description, nil),
		DataDisks:   convert(v.DataDisks, dataDiskOfSize),
		Disks:       convert(v.DiskOptions, diskOptions.request),
		Kernel:      v.Kernel, Container: v.Container.request(), TTLS: v.TTL,
	})
	if err != nil {
		return err
	}
	v.ID = &created.ID
	if err := s.Wait(ctx, project, created.Operation); err != nil {
		return err
	}
	return v.awaitGuest(ctx, s)
}

func dataDiskOfSize(size string) api.DataDisk { return api.DataDisk{SizeBytes: toBytes(&size)} }

// clone copies the source, and makes the configured changes before the first start.
func (v *vm) clone(ctx context.Context, s *session) error {
	source, err := s.referencedVm(ctx, *v.Project, *v.Clone)
	if err != nil {
		return err
	}
	if changed(v.Network, source.Network) != nil {
		return fmt.Errorf("a clone is in the network of its source, which is not %q; remove `network`", *v.Network)
	}
	created, err := s.CloneVM(ctx, *v.Project, source.Name, api.VmClone{Name: v.Name, Snapshot: v.CloneSnapshot, Start: ptr(false)})
	if err != nil {
		return err
	}
	copied := &vm{inProject: v.inProject}
	v.ID = &created.ID
	if err = s.Wait(ctx, *v.Project, created.Operation); err == nil {
		err = copied.read(ctx, s)
	}
	if err != nil {
		return err
	}
	if v.SecurityGroups == nil {
		// The default group may admit more.
		v.SecurityGroups = copied.SecurityGroups
	}
	v.SourceID = &source.ID
	// A clone keeps these, and its configuration cannot state them.
	copied.PlacementGroups, copied.NodeSelector, copied.Network = nil, nil, v.Network
	// It is found by name, because a dry run has no lasting IDs.
	v.CloudInit, copied.ID, s.adopts = cmp.Or(v.CloudInit, copied.CloudInit), nil, true
	return v.update(ctx, s, copied)
}

func (v *vm) substitute(attribute string) bool {
	switch attribute {
	case "image", "boot_volume", "clone":
		if v.ID != nil || v.Image != nil {
			return true
		}
		v.DiskSize = cmp.Or(v.DiskSize, ptr("1GiB"))
		return false
	case "network":
		v.Address, v.MAC = nil, nil
		return true
	}
	return slices.Contains([]string{"node_selector", "description", "ttl", "ssh_keys", "user_data", "user_data_base64"}, attribute)
}
