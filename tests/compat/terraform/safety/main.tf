# A VM with data, and variables for the changes that must not lose it.

terraform {
  required_providers {
    hearth = { source = "hearth.internal/hearth/hearth" }
  }
}

variable "groups" { default = "web,debug" }
variable "disk" { default = "2GiB" }
variable "image" { default = "tiny" }
variable "subnet" { default = "10.60.0.0/24" }
variable "reference" { default = "name" }
variable "protect" { default = "vm" }
variable "build" { default = "1" }

resource "hearth_security_group" "all" {
  for_each = toset(split(",", var.groups))
  name     = each.key
  rules    = [{ direction = "ingress", traffic = "tcp:22", peer = "anyone" }]
}

resource "hearth_network" "back" {
  name   = "back"
  subnet = var.subnet
}

resource "hearth_vm" "shop" {
  name                = "shop"
  image               = var.image == "golden" ? hearth_image.golden.id : var.image
  running             = false
  disk_size           = var.disk
  network             = hearth_network.back[var.reference]
  security_groups     = [for group in hearth_security_group.all : group[var.reference]]
  deletion_protection = var.protect == "vm"
}

resource "hearth_volume" "data" {
  name                = "data"
  size                = "16MiB"
  node                = hearth_vm.shop.node
  deletion_protection = var.protect == "volume"
}

resource "hearth_volume_attachment" "data" {
  volume = hearth_volume.data[var.reference]
  vm     = hearth_vm.shop[var.reference]
}

resource "hearth_image" "golden" {
  name        = "golden"
  source_file = "${var.build}.qcow2"
}

resource "hearth_vm" "pet" {
  name    = "pet"
  image   = hearth_image.golden.id
  running = false
  lifecycle { ignore_changes = [image] }
}

resource "hearth_dns_zone" "shop" { name = "shop.example" }

resource "hearth_dns_record" "www" {
  zone   = hearth_dns_zone.shop.id
  name   = "www"
  type   = "CNAME"
  values = ["shop"]
}
