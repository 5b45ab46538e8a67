# Running guests. The host needs the bridge `lan0` with a DHCP server, and a mirror of the catalog on port 8000.

terraform {
  required_providers {
    hearth = { source = "hearth.internal/hearth/hearth" }
  }
}

variable "attached" { default = 2 }

resource "hearth_image" "ubuntu" {
  name    = "ubuntu"
  catalog = "ubuntu-24.04"
  mirror  = "http://127.0.0.1:8000"
}

resource "hearth_bridged_network" "office" {
  name         = "office"
  bridge       = "lan0"
  all_projects = true
}

resource "hearth_vm" "printer" {
  name       = "printer"
  image      = "tiny"
  network    = hearth_bridged_network.office.id
  data_disks = ["8MiB"]
}

resource "hearth_dns_zone" "office" { name = "office.example" }

resource "hearth_dns_record" "printer" {
  zone   = hearth_dns_zone.office.id
  name   = "printer"
  type   = "A"
  values = [hearth_vm.printer.address]
}

resource "hearth_vm" "template" {
  name    = "template"
  image   = hearth_image.ubuntu.id
  memory  = "128MiB"
  running = false
}

resource "hearth_vm" "db" {
  name     = "db"
  clone    = hearth_vm.template.id
  memory   = "192MiB"
  wait_for = "guest"
}

resource "hearth_volume" "data" {
  count = 2
  name  = "data${count.index}"
  size  = "8MiB"
}

resource "hearth_volume_attachment" "data" {
  count              = var.attached
  volume             = hearth_volume.data[count.index].name
  vm                 = hearth_vm.db.name
  stop_before_detach = true
}

resource "hearth_ip_pool" "edge" {
  name         = "edge"
  ranges       = ["203.0.113.8-203.0.113.9"]
  all_projects = true
}

resource "hearth_floating_ip" "db" {
  name = "db"
  pool = hearth_ip_pool.edge.id
  vm   = hearth_vm.db.name
}

resource "hearth_floating_ip" "ports" {
  name = "ports"
  pool = hearth_ip_pool.edge.id
}

resource "hearth_port_forward" "ssh" {
  floating_ip = hearth_floating_ip.ports.name
  protocol    = "tcp"
  port        = 2222
  target_port = 22
  vm          = hearth_vm.db.name
}
