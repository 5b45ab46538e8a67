package provider

import (
	"github.com/hashicorp/terraform-plugin-framework-validators/listvalidator"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema"
	"github.com/hashicorp/terraform-plugin-framework/schema/validator"

	"hearth.internal/sdk/api"
)

var diskOptionsAttribute = schema.ListNestedAttribute{
	Optional: true, Description: "Options of its first disks, in the order of `hearth vm disk list`. Later disks keep theirs.",
	Validators: []validator.List{listvalidator.NoNullValues()},
	NestedObject: schema.NestedAttributeObject{Attributes: attributes{
		"boot_index":           number(optional, "Its place in the boot order, from 1 to 255."),
		"max_iops":             number(optional, "Limit on reads and writes per second."),
		"max_bytes_per_second": number(optional, "Limit on the bytes read and written per second."),
	}},
}

type diskOptions struct {
	BootIndex         *int64 `tfsdk:"boot_index"`
	MaxIops           *int64 `tfsdk:"max_iops"`
	MaxBytesPerSecond *int64 `tfsdk:"max_bytes_per_second"`
}

func (o diskOptions) request() api.DiskOptions {
	return api.DiskOptions{BootIndex: o.BootIndex, MaxIops: o.MaxIops, MaxBytesPerSecond: o.MaxBytesPerSecond}
}

func optionsOfDisk(disk api.VmDisk) diskOptions {
	return diskOptions{BootIndex: disk.BootIndex, MaxIops: disk.MaxIops, MaxBytesPerSecond: disk.MaxBytesPerSecond}
}

// readDiskOptions refreshes the disks that the state lists. The others may be volumes that were attached elsewhere.
func (v *vm) readDiskOptions(found *api.Vm) {
	if v.DiskOptions == nil {
		return
	}
	refreshed := make([]diskOptions, len(v.DiskOptions))
	copy(refreshed, convert(found.Disks, optionsOfDisk))
	v.DiskOptions = refreshed
}

// diskOptionsChange returns nil if the options stay as they are. A disk that is no longer listed loses its options.
func (v *vm) diskOptionsChange(old *vm, current *api.Vm) []api.DiskOptions {
	if !differs(nonEmpty(v.DiskOptions), nonEmpty(old.DiskOptions)) {
		return nil
	}
	options := make([]diskOptions, max(len(v.DiskOptions), len(current.Disks)))
	for index := len(old.DiskOptions); index < len(current.Disks); index++ {
		options[index] = optionsOfDisk(current.Disks[index])
	}
	copy(options, v.DiskOptions)
	return convert(options, diskOptions.request)
}
