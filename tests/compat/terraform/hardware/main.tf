# A stopped VM with a chipset, options for its disks, and two NICs in one network.

terraform {
  required_providers {
    hearth = { source = "hearth.internal/hearth/hearth" }
  }
}

variable "changed" { default = false }
variable "pinned" { default = false }

resource "hearth_vm" "files" {
  name            = "files"
  disk_size       = "16MiB"
  memory          = "128MiB"
  running         = false
  chipset         = "i440fx"
  data_disks      = ["1MiB"]
  disk_options    = var.changed ? [{ max_iops = 200, boot_index = null }] : [{ max_iops = 100, boot_index = null }, { max_iops = null, boot_index = 2 }]
  nic_pci_address = var.changed ? "" : "00:03.0"
  nic_boot_index  = var.changed ? 1 : null
  pinned_cpus     = var.pinned
  huge_pages      = var.pinned ? "2MiB" : null
}

resource "hearth_vm_nic" "back" {
  vm          = hearth_vm.files.name
  index       = 1
  model       = var.changed ? "vmxnet3" : "e1000"
  pci_address = var.changed ? "" : "00:04.0"
  boot_index  = var.changed ? 0 : 3
}
