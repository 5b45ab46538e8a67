# Port forwards, and a VM on a bridged network. The hosts need the bridges `lan0` and `lan1`.

terraform {
  required_providers {
    hearth = { source = "hearth.internal/hearth/hearth" }
  }
}

variable "changed" { default = false }

resource "hearth_bridged_network" "office" {
  name        = "office"
  bridge      = "lan0"
  projects    = ["default"]
  custom_macs = var.changed
  addresses = {
    subnet      = "198.51.100.0/24"
    range       = var.changed ? "198.51.100.10-198.51.100.30" : "198.51.100.10-198.51.100.20"
    dns_servers = var.changed ? ["198.51.100.53"] : null
  }
}

resource "hearth_bridged_network" "wan" {
  name             = "wan"
  bridge           = "lan1"
  projects         = ["default"]
  trusted_projects = ["default"]
  static_ranges    = ["192.0.2.20-192.0.2.29", "2001:db8::10-2001:db8::1f"]
  ipv6_prefixes    = ["2001:db8::/64"]
  trunk_vlans      = [10, 20]
}

resource "hearth_vm_nic" "wan" {
  vm           = hearth_vm.printer.name
  index        = 1
  network      = hearth_bridged_network.wan.name
  address      = "192.0.2.20"
  ipv6_address = "2001:db8::10"
  trunk_vlans  = var.changed ? null : [10]
  unfiltered   = var.changed
}

resource "hearth_ip_pool" "host" {
  name         = "host"
  ranges       = ["203.0.113.1"]
  node         = "node01"
  ports        = var.changed ? ["80", "9000-9009"] : ["80"]
  all_projects = true
}

resource "hearth_vm" "printer" {
  name    = "printer"
  image   = "tiny"
  running = false
  network = hearth_bridged_network.office.name
  address = "198.51.100.10"
}

resource "hearth_vm" "voice" {
  name    = var.changed ? "phones" : "voice"
  image   = "tiny"
  running = false
}

resource "hearth_ip_pool" "edge" {
  name         = "edge"
  ranges       = ["203.0.113.8-203.0.113.9"]
  all_projects = true
}

resource "hearth_floating_ip" "door" {
  name = "door"
  pool = hearth_ip_pool.edge.name
}

resource "hearth_port_forward" "ssh" {
  floating_ip = hearth_floating_ip.door.name
  protocol    = "tcp"
  port        = 2201
  vm          = hearth_vm.voice.id
  target_port = var.changed ? 2222 : 22
}

# Neither the renamed VM nor the defaults that are spelled out may replace it.
resource "hearth_port_forward" "calls" {
  floating_ip = hearth_floating_ip.door.id
  protocol    = "udp"
  port        = 5000
  last_port   = 5100
  vm          = hearth_vm.voice.id
  nic         = var.changed ? 0 : null
  target_port = var.changed ? 5000 : null
}
