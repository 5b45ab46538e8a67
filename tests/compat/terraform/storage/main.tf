# A replicated VM whose disks change their place. The cluster needs two nodes with the pool `fast`.

terraform {
  required_providers {
    hearth = { source = "hearth.internal/hearth/hearth" }
  }
}

variable "changed" { default = false }

resource "hearth_vm" "db" {
  name    = "db"
  image   = "tiny"
  memory  = "128MiB"
  running = false
  pool    = var.changed ? "fast" : null
}

# One of the two volumes is not on the VM's node.
resource "hearth_volume" "data" {
  name = "data"
  size = "16M"
  node = "node01"
  pool = var.changed ? "fast" : "default"
}

resource "hearth_volume" "log" {
  name  = "log"
  size  = "16M"
  node  = var.changed ? null : "node02"
  class = var.changed ? "shared" : "local"
}

resource "hearth_volume_attachment" "data" {
  volume = hearth_volume.data.name
  vm     = hearth_vm.db.name
}

resource "hearth_volume_attachment" "log" {
  volume = hearth_volume.log.name
  vm     = hearth_vm.db.name
}

resource "hearth_vm_replication" "db" {
  vm         = hearth_vm.db.name
  interval_s = var.changed ? 300 : null
}
