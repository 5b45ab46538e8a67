package provider

import (
	"cmp"
	"context"
	"strings"

	"github.com/hashicorp/terraform-plugin-framework-validators/stringvalidator"
	"github.com/hashicorp/terraform-plugin-framework/path"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema"

	"hearth.internal/sdk/api"
)

var vms = &kind[vm, *vm]{
	name: "vm", description: "A virtual machine.", lookup: []string{"project", "name"},
	writeOnly: []string{"ssh_keys", "user_data", "user_data_base64", "reboot_after_update", "wait_for", "clone", "clone_snapshot", "data_disks", "name_prefix", "source_id",
		"ttl", "container", "disk_options"},
	holdsData: true, rebuilds: plansRebuild, replacedBy: otherContainerImage, complete: withGeneratedName,
	dependsOnOthers: []string{"network", "address", "mac", "security_groups", "placement_groups", "devices", "cdroms"},
	derived: map[string][]string{
		"image_id": bootSources, "source_id": bootSources, "disk_size": bootSources,
		"address": {"network"}, "ipv6_address": {"network", "address", "mac"}, "dns_name": {"name"},
	},
	attributes: attributes{
		"project":          projectAttribute,
		"name":             checked(text(chosen, "Name, unique in the project.", followsNamePrefix), stringvalidator.ExactlyOneOf(path.MatchRoot("name_prefix"))),
		"name_prefix":      text(optional, "Instead of `name`: the start of a generated name."),
		"image":            conflicting(text(optional, "Name or ID of the image.", equivalent(imageLabel), orID("image_id")), "boot_volume"),
		"boot_volume":      text(optional, "Name or ID of a volume to boot from instead. It outlives the VM.", replacesIfBootVolumeIs),
		"clone":            cloneAttribute,
		"clone_snapshot":   requiring(text(optional, "The snapshot to clone. Default: the present state."), "clone"),
		"data_disks":       sizeList("Sizes of volumes that are created with it. They can only grow."),
		"disk_options":     diskOptionsAttribute,
		"nic_pci_address":  text(chosen, "PCI address of its primary NIC. If it is empty, the node chooses."),
		"nic_boot_index":   number(chosen, "Place of its primary NIC in the boot order. With 0, it does not boot from it."),
		"description":      text(chosen, "Notes."),
		"wait_for":         oneOf(text(optional, "What an apply that starts it waits for. Default: its address."), "running", "boot", "guest"),
		"mac":              text(chosen, "MAC address of its primary NIC. Default: a generated one.", equivalent(strings.ToLower)),
		"cdrom_drives":     number(chosen, "Number of CD-ROM drives."),
		"vcpus":            number(chosen, "Virtual CPUs."),
		"memory":           byteSize(chosen, "Memory."),
		"disk_size":        byteSize(chosen, "Size of the root disk, which can only grow. Default: the image's."),
		"volume_class":     oneOf(text(optional, "`shared` or `rbd` puts the root disk on a volume. A change moves it."), "shared", "rbd"),
		"pool":             conflicting(text(optional, "Storage pool of a local root disk. A change moves it."), "volume_class"),
		"cdroms":           textList(optional, "Names of the ISO images in the CD-ROM drives."),
		"network":          text(optional, "Its network. Default: the one shared by all projects."),
		"security_groups":  allowList("Security groups.", "the project's `default` group"),
		"placement_groups": textSet(optional, "Placement groups."),
		"node_selector":    textMap(optional, "Labels that its node must have."),
		"hypervisor":       text(chosen, "Hypervisor. Default: `kvm`.", replaces),
		"kernel":           text(chosen, "Name or ID of the kernel image, for `microvm` and `firecracker`. Default: the image's.", equivalent(imageLabel), replaces),
		"container":        containerAttribute,
		"ttl":              ttlAttribute,
		"labels":           textMap(optional, "Labels."),
		"ssh_keys":         textList(optional, "SSH public keys."),
		"user_data":        secret("cloud-init user data."),
		"user_data_base64": checked(secret("User data in Base64, which may be compressed with gzip."),
			stringvalidator.ConflictsWith(path.MatchRoot("user_data"))),
		"ha":                  flag(false, "Restart it on another node if its node is lost."),
		"restart_policy":      oneOf(text(chosen, "When a guest that exits is restarted."), "on-failure", "always", "never"),
		"running":             flag(true, "Whether it is powered on."),
		"reboot_after_update": boolean(optional, "Reboot it when an update cannot be applied to the running guest."),
		"deletion_protection": flag(false, "Refuse to delete it."),
		"chipset":             oneOf(text(chosen, "Chipset."), "q35", "i440fx"),
		"huge_pages":          oneOf(text(optional, "Size of the node's huge pages that hold its memory."), "2MiB", "1GiB"),
		"pinned_cpus":         flag(false, "Run each vCPU on a host CPU of its own."),
		"firmware":            oneOf(text(chosen, "Firmware."), "bios", "uefi"),
		"secure_boot":         boolean(chosen, "UEFI Secure Boot."),
		"tpm":                 boolean(chosen, "An emulated TPM 2.0."),
		"os":                  oneOf(text(chosen, "The guest's operating system."), "linux", "windows", "other"),
		"disk_bus":            oneOf(text(chosen, "Bus of the root disk."), "virtio", "sata", "scsi", "pvscsi"),
		"nic_model":           oneOf(text(chosen, "Model of the NICs that have none of their own."), "virtio", "e1000", "e1000e", "vmxnet3"),
		"volume_buses":        textList(chosen, "Buses of the volumes, in the order of attachment; the last applies to all further ones."),
		"cloud_init":          boolean(chosen, "Whether the guest gets a cloud-init drive."),
		"devices":             textList(optional, "Names of device mappings; it gets one device for each."),
		"boot_order":          textList(chosen, "`disk` and `cdrom`, in order."),
		"cpu_model":           text(chosen, "CPU model."),
		"machine_type":        text(chosen, "QEMU's machine type."),
		"max_vcpus":           number(chosen, "Most vCPUs that the running guest can get by hot-plug."),
		"max_memory":          byteSize(chosen, "Most memory that the running guest can get by hot-plug."),
		"start_order":         number(optional, "Position among the project's VMs when their node boots; they shut down in reverse. Default: last."),
		"start_delay":         number(optional, "Seconds between its start and that of the next VM in the start order."),
		"shutdown_timeout":    number(optional, "Seconds that the guest gets to shut down. Default: 60."),
		"image_id":            computed("ID of the image that it was created from.", stable),
		"source_id":           computed("ID of the VM that it was cloned from.", stable),
		"address":             text(chosen, "IPv4 address of its primary NIC. Default: a free one.", leasedAtStart),
		"ipv6_address":        computed("IPv6 address of that NIC, in a dual-stack network.", stable),
		"dns_name":            computed("DNS name, which resolves while it runs.", stable),
		"node":                computed("The node that it is placed on."),
		"state":               computed("Current state."),
		"expires_at":          computed("When its time to live ends (RFC 3339).", stable),
		"container_command":   textList(readOnly, "The entry point and arguments that it runs, if it is a container.", stable),
		"pending_changes":     textList(readOnly, "Fields whose change takes effect at the next reboot."),
	},
}

func secret(description string) schema.StringAttribute {
	attribute := text(optional, description)
	attribute.Sensitive = true
	return attribute
}

type vm struct {
	inProject
	hardware
	labelled
	NamePrefix        *string           `tfsdk:"name_prefix"`
	SourceID          *string           `tfsdk:"source_id"`
	Image             *string           `tfsdk:"image"`
	BootVolume        *string           `tfsdk:"boot_volume"`
	Clone             *string           `tfsdk:"clone"`
	CloneSnapshot     *string           `tfsdk:"clone_snapshot"`
	DataDisks         []string          `tfsdk:"data_disks"`
	DiskOptions       []diskOptions     `tfsdk:"disk_options"`
	NICPCIAddress     *string           `tfsdk:"nic_pci_address"`
	NICBootIndex      *int64            `tfsdk:"nic_boot_index"`
	Description       *string           `tfsdk:"description"`
	WaitFor           *string           `tfsdk:"wait_for"`
	MAC               *string           `tfsdk:"mac"`
	Vcpus             *int64            `tfsdk:"vcpus"`
	Memory            *string           `tfsdk:"memory"`
	DiskSize          *string           `tfsdk:"disk_size"`
	VolumeClass       *string           `tfsdk:"volume_class"`
	Pool              *string           `tfsdk:"pool"`
	Cdroms            []string          `tfsdk:"cdroms"`
	Network           *string           `tfsdk:"network"`
	SecurityGroups    []string          `tfsdk:"security_groups"`
	PlacementGroups   []string          `tfsdk:"placement_groups"`
	NodeSelector      map[string]string `tfsdk:"node_selector"`
	Hypervisor        *string           `tfsdk:"hypervisor"`
	Kernel            *string           `tfsdk:"kernel"`
	Container         *container        `tfsdk:"container"`
	ContainerCommand  []string          `tfsdk:"container_command"`
	TTL               *int64            `tfsdk:"ttl"`
	ExpiresAt         *string           `tfsdk:"expires_at"`
	SSHKeys           []string          `tfsdk:"ssh_keys"`
	UserData          *string           `tfsdk:"user_data"`
	UserDataBase64    *string           `tfsdk:"user_data_base64"`
	HA                bool              `tfsdk:"ha"`
	RestartPolicy     *string           `tfsdk:"restart_policy"`
	Running           bool              `tfsdk:"running"`
	RebootAfterUpdate *bool             `tfsdk:"reboot_after_update"`
	ImageID           *string           `tfsdk:"image_id"`
	Address           *string           `tfsdk:"address"`
	IPv6Address       *string           `tfsdk:"ipv6_address"`
	DNSName           *string           `tfsdk:"dns_name"`
	Node              *string           `tfsdk:"node"`
	State             *string           `tfsdk:"state"`
	PendingChanges    []string          `tfsdk:"pending_changes"`
}

// hardware is the API's `settings`.
type hardware struct {
	DeletionProtection bool     `tfsdk:"deletion_protection"`
	Chipset            *string  `tfsdk:"chipset"`
	HugePages          *string  `tfsdk:"huge_pages"`
	PinnedCPUs         *bool    `tfsdk:"pinned_cpus"`
	Firmware           *string  `tfsdk:"firmware"`
	SecureBoot         *bool    `tfsdk:"secure_boot"`
	TPM                *bool    `tfsdk:"tpm"`
	OS                 *string  `tfsdk:"os"`
	DiskBus            *string  `tfsdk:"disk_bus"`
	NICModel           *string  `tfsdk:"nic_model"`
	VolumeBuses        []string `tfsdk:"volume_buses"`
	CloudInit          *bool    `tfsdk:"cloud_init"`
	Devices            []string `tfsdk:"devices"`
	BootOrder          []string `tfsdk:"boot_order"`
	CdromDrives        *int64   `tfsdk:"cdrom_drives"`
	CPUModel           *string  `tfsdk:"cpu_model"`
	MachineType        *string  `tfsdk:"machine_type"`
	MaxVcpus           *int64   `tfsdk:"max_vcpus"`
	MaxMemory          *string  `tfsdk:"max_memory"`
	StartOrder         *int64   `tfsdk:"start_order"`
	StartDelay         *int64   `tfsdk:"start_delay"`
	ShutdownTimeout    *int64   `tfsdk:"shutdown_timeout"`
}

func (h *hardware) settings() *api.VmSettings {
	return &api.VmSettings{
		VolumeBuses: h.VolumeBuses, Devices: nonEmpty(h.Devices), NoCloudInit: nonZero(h.CloudInit != nil && !*h.CloudInit),
		DeletionProtection: &h.DeletionProtection, Firmware: h.Firmware, SecureBoot: h.SecureBoot, TPM: h.TPM, OS: h.OS,
		DiskBus: h.DiskBus, NICModel: h.NICModel, BootOrder: h.BootOrder, CPUModel: h.CPUModel, MachineType: h.MachineType,
		MaxVcpus: h.MaxVcpus, MaxMemoryBytes: toBytes(h.MaxMemory), CdromDrives: h.CdromDrives,
		StartOrder: h.StartOrder, StartDelayS: h.StartDelay, ShutdownTimeoutS: h.ShutdownTimeout,
		Chipset: h.Chipset, HugePages: h.HugePages, PinnedCpus: nonZero(value(h.PinnedCPUs)),
	}
}

func hardwareOf(s api.VmSettings) hardware {
	return hardware{
		VolumeBuses: s.VolumeBuses, Devices: s.Devices, CloudInit: ptr(!value(s.NoCloudInit)),
		DeletionProtection: value(s.DeletionProtection), Firmware: s.Firmware, SecureBoot: s.SecureBoot, TPM: s.TPM, OS: s.OS,
		DiskBus: s.DiskBus, NICModel: s.NICModel, BootOrder: s.BootOrder, CPUModel: s.CPUModel, MachineType: s.MachineType,
		MaxVcpus: s.MaxVcpus, MaxMemory: fromBytes(s.MaxMemoryBytes), CdromDrives: s.CdromDrives,
		StartOrder: s.StartOrder, StartDelay: s.StartDelayS, ShutdownTimeout: s.ShutdownTimeoutS,
		Chipset: s.Chipset, HugePages: s.HugePages, PinnedCPUs: ptr(value(s.PinnedCpus)),
	}
}

// findVm returns the VM with the ID, or without one that of the name.
func (s *session) findVm(ctx context.Context, project, name, id string) (*api.Vm, error) {
	return find(name, id, lookups[api.Vm]{
		get:  func(reference string) (*api.Vm, error) { return s.GetVM(ctx, project, reference) },
		list: func() ([]api.Vm, error) { return s.AllVms(ctx, project) },
		idOf: func(vm api.Vm) string { return vm.ID },
	})
}

// referencedVm accepts a name or an ID.
func (s *session) referencedVm(ctx context.Context, project, reference string) (*api.Vm, error) {
	if isID(reference) {
		return s.findVm(ctx, project, "", reference)
	}
	return s.GetVM(ctx, project, reference)
}

func (v *vm) read(ctx context.Context, s *session) error {
	found, err := s.findVm(ctx, s.project(&v.Project), v.Name, value(v.ID))
	if err != nil {
		return err
	}
	v.readRootDisk(found)
	// A clone has its source's selector, which its configuration cannot state.
	if v.Clone == nil {
		v.NodeSelector = found.NodeSelector
	}
	if v.SourceID == nil && v.Clone != nil {
		// The source may be gone.
		source, _ := s.referencedVm(ctx, *v.Project, *v.Clone)
		v.SourceID = nonZero(value(source).ID)
	}
	v.ID, v.Name, v.hardware = &found.ID, found.Name, hardwareOf(value(found.Settings))
	v.Description, v.MAC = ptr(value(found.Description)), nonZero(value(nicOf(found, 0)).MAC)
	v.Vcpus, v.Memory, v.DiskSize = &found.Vcpus, fromBytes(&found.MemoryBytes), fromBytes(&found.DiskBytes)
	v.Network, v.SecurityGroups, v.PlacementGroups = found.Network, withoutDefault(found.SecurityGroups), nonEmpty(found.Groups)
	v.Hypervisor, v.HA, v.RestartPolicy = found.Hypervisor, value(found.HA), ptr(cmp.Or(value(found.Restart), "on-failure"))
	v.Kernel, v.ExpiresAt, v.ContainerCommand = found.Kernel, found.ExpiresAt, value(found.Container).Command
	if v.Pool != nil {
		v.Pool = ptr(cmp.Or(value(found.Pool), "default"))
	}
	primary := value(nicOf(found, 0))
	v.NICPCIAddress, v.NICBootIndex = ptr(value(primary.PciAddress)), ptr(value(primary.BootIndex))
	v.readDiskOptions(found)
	v.readLabels(found.Labels)
	v.Cdroms = nil
	for _, cdrom := range found.Cdroms {
		for int64(len(v.Cdroms)) < cdrom.Drive-1 {
			v.Cdroms = append(v.Cdroms, "")
		}
		v.Cdroms = append(v.Cdroms, cdrom.Image)
	}
	v.Running = isRunning(found)
	v.Address, v.DNSName, v.Node, v.State = found.Address, &found.DNSName, found.Node, &found.State
	v.IPv6Address, v.PendingChanges = value(nicOf(found, 0)).Ipv6Address, orEmpty(pendingFields(found))
	return nil
}

func (v *vm) readRootDisk(found *api.Vm) {
	v.ImageID = &found.ImageID
	// The API also reports a root disk with a `volume_class` as a boot volume. With an older server, only its name tells them apart.
	isOwn := *cmp.Or(found.OwnsBootVolume, ptr(value(found.BootVolume) == found.Name))
	// The state has the last word, because a difference would rebuild the VM.
	if found.BootVolume != nil && (v.BootVolume != nil || (v.ID == nil && !isOwn)) {
		v.Image, v.BootVolume = nil, found.BootVolume
		return
	}
	// A VM that was restored from a backup has no image.
	v.Image = cmp.Or(nonZero(found.Image), v.Image)
	isReported := found.BootVolume == nil || found.OwnsBootVolume != nil
	if isReported && (v.ID == nil || v.VolumeClass != nil) {
		v.VolumeClass = found.VolumeClass
	}
}

func pendingFields(vm *api.Vm) []string {
	return convert(vm.Pending, func(change api.PendingChange) string { return change.Field })
}

func (v *vm) delete(ctx context.Context, s *session) error {
	if err := s.saveHandover(ctx, *v.Project, v.Name); err != nil {
		return err
	}
	v.unmountVolumes(ctx, s)
	if _, err := s.DeleteVM(ctx, *v.Project, v.Name); err != nil {
		return err
	}
	return s.awaitGone(ctx, func() (string, error) {
		err := v.read(ctx, s)
		return value(v.State), err
	})
}
