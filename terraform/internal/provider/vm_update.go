package provider

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"maps"
	"strings"

	"hearth.internal/sdk/api"
)

// update stops the VM first and starts it last, so that it boots with all changes.
func (v *vm) update(ctx context.Context, s *session, old *vm) error {
	project := *v.Project
	if s.adopts && v.VolumeClass == nil && v.Pool == nil {
		// The root disk stays where it is.
		old.VolumeClass = nil
	}
	now, err := s.findVm(ctx, project, old.Name, value(old.ID))
	if err != nil {
		return err
	}
	isRebuild, err := v.needsRebuild(ctx, s, old, now)
	patch := v.patch(old)
	patch.DataDisks = v.dataDiskChange(s, old, now)
	patch.Disks = v.diskOptionsChange(old, now)
	// step makes a change and waits for it, unless an earlier one has failed.
	step := func(isNeeded bool, change func() (*api.Vm, error)) {
		if isNeeded && err == nil {
			if now, err = change(); err == nil {
				err = s.Wait(ctx, project, now.Operation)
			}
		}
	}
	// A rebuild comes first, so that its failure leaves the VM as it was.
	step(isRebuild, func() (*api.Vm, error) { return v.rebuild(ctx, s, now.Name, patch) })
	if isRebuild && err == nil {
		s.appliedAttributes = []string{"clone", "clone_snapshot", "source_id"}
	}
	// A boot volume has its own resource, which says where it is.
	movesRootDisk := v.BootVolume == nil && (differs(v.VolumeClass, old.VolumeClass) || differs(v.Pool, old.Pool))
	isRunning := old.Running && !isRebuild
	step(isRunning && !v.Running, func() (*api.Vm, error) { return s.StopVM(ctx, project, now.Name, api.VmStop{}) })
	if err == nil && differs(v.SecurityGroups, old.SecurityGroups) {
		// This starts no operation.
		_, err = s.SetVMSecurityGroups(ctx, project, now.Name, api.VmSecurityGroups{Groups: orEmpty(v.SecurityGroups)})
	}
	// HA must be off before the root disk becomes local.
	step(old.HA && !v.HA && movesRootDisk, func() (*api.Vm, error) {
		return s.UpdateVM(ctx, project, now.Name, api.VmUpdate{HA: &v.HA})
	})
	step(movesRootDisk, func() (*api.Vm, error) {
		to := api.DiskMove{Class: v.VolumeClass}
		if to.Class == nil {
			to.Pool = cmp.Or(v.Pool, ptr("default"))
		}
		return s.MoveRootDisk(ctx, project, now.Name, to)
	})
	nicPatch := v.nicPatch(old)
	step(differs(nicPatch, api.NicUpdate{}), func() (*api.Vm, error) { return s.UpdateNIC(ctx, project, now.Name, "0", nicPatch) })
	step(!isRebuild && differs(patch, api.VmUpdate{}), func() (*api.Vm, error) { return s.UpdateVM(ctx, project, now.Name, patch) })
	for index := range max(len(v.Cdroms), len(old.Cdroms)) {
		drive, image := fmt.Sprint(index+1), itemAt(v.Cdroms, index)
		step(image != itemAt(old.Cdroms, index), func() (*api.Vm, error) {
			if image == "" {
				return s.EjectCdrom(ctx, project, now.Name, drive)
			}
			return s.InsertCdrom(ctx, project, now.Name, drive, api.CdromInsert{Image: image})
		})
	}
	step(v.Running && !isRunning, func() (*api.Vm, error) { return s.StartVM(ctx, project, now.Name) })
	if err == nil && !isRunning {
		err = v.awaitGuest(ctx, s)
	}
	if err == nil {
		now, err = s.GetVM(ctx, project, now.Name)
	}
	if err != nil || len(now.Pending) == 0 {
		return err
	}
	if !value(v.RebootAfterUpdate) {
		s.diagnostics.AddWarning("VM "+v.Name+" needs a reboot", fmt.Sprintf(
			"These changes take effect when it is rebooted: %s. Run `hearth vm reboot %s`, or set `reboot_after_update`.",
			strings.Join(pendingFields(now), ", "), v.Name))
		return nil
	}
	step(v.Running, func() (*api.Vm, error) { return s.RebootVM(ctx, project, now.Name, api.VmReboot{}) })
	if err != nil {
		return err
	}
	return v.awaitGuest(ctx, s)
}

func (v *vm) nicPatch(old *vm) api.NicUpdate {
	return api.NicUpdate{
		Network:    changed(ptr(value(v.Network)), ptr(value(old.Network))),
		Address:    changed(v.Address, old.Address),
		MAC:        changed(v.MAC, old.MAC),
		PciAddress: changedFromZero(v.NICPCIAddress, old.NICPCIAddress),
		BootIndex:  changedFromZero(v.NICBootIndex, old.NICBootIndex),
	}
}

// dataDiskChange returns nil if the data disks stay as they are.
func (v *vm) dataDiskChange(s *session, old *vm, current *api.Vm) []api.DataDisk {
	disks := orEmpty(convert(v.DataDisks, dataDiskOfSize))
	oldDisks := orEmpty(convert(old.DataDisks, dataDiskOfSize))
	if !differs(disks, oldDisks) {
		return nil
	}
	for index, disk := range current.DataDisks {
		if index >= len(disks) {
			s.diagnostics.AddWarning("Volume "+disk.Volume+" is kept", "It is no longer a data disk of VM "+v.Name+
				". Delete it with `hearth volume delete "+disk.Volume+"`.")
		} else if index < len(oldDisks) && !differs(disks[index], oldDisks[index]) {
			// It may have been grown outside.
			disks[index].SizeBytes = &disk.SizeBytes
		}
	}
	return disks
}

func itemAt(list []string, index int) string {
	if index < len(list) {
		return list[index]
	}
	return ""
}

// patch has only what has changed.
func (v *vm) patch(old *vm) api.VmUpdate {
	patch := api.VmUpdate{
		Name: changed(&v.Name, &old.Name), HA: changed(&v.HA, &old.HA), Restart: changed(v.RestartPolicy, old.RestartPolicy),
		Vcpus: changed(v.Vcpus, old.Vcpus), MemoryBytes: toBytes(changed(v.Memory, old.Memory)),
		DiskBytes: toBytes(changed(v.DiskSize, old.DiskSize)), Description: changedFromZero(v.Description, old.Description),
	}
	if differs(v.SSHKeys, old.SSHKeys) {
		patch.SSHKeys = orEmpty(v.SSHKeys)
	}
	if differs(v.UserData, old.UserData) || differs(v.UserDataBase64, old.UserDataBase64) {
		if patch.UserDataBase64 = v.UserDataBase64; v.UserDataBase64 == nil {
			patch.UserData = ptr(value(v.UserData))
		}
	}
	patch.Labels = v.labelPatch(old.labelled)
	if differs(nonEmpty(v.PlacementGroups), nonEmpty(old.PlacementGroups)) {
		patch.Groups = orEmpty(v.PlacementGroups)
	}
	if !maps.Equal(v.NodeSelector, old.NodeSelector) {
		patch.NodeSelector = map[string]string{}
		maps.Copy(patch.NodeSelector, v.NodeSelector)
	}
	settings, before := asMap(v.settings()), asMap(old.settings())
	// Removing one of these from the configuration unsets it. The others keep their value.
	for _, name := range []string{"start_order", "start_delay_s", "shutdown_timeout_s", "devices", "no_cloud_init", "huge_pages", "pinned_cpus"} {
		if _, isSet := settings[name]; !isSet {
			settings[name] = nil
		}
	}
	maps.DeleteFunc(settings, func(name string, setting any) bool { return !differs(setting, before[name]) })
	if len(settings) > 0 {
		patch.Settings = settings
	}
	return patch
}

func asMap(settings *api.VmSettings) (all map[string]any) {
	// Neither call can fail for a struct of plain fields.
	encoded, _ := json.Marshal(settings)
	_ = json.Unmarshal(encoded, &all)
	return all
}
