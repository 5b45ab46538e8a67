# Every resource and data source. Many values are spelled differently from how the API reports them.
# With `changed`, each attribute that differs must be updated in place.

terraform {
  required_providers {
    hearth = { source = "hearth.internal/hearth/hearth" }
  }
}

variable "changed" { default = false }
variable "algorithm" { default = "ecdsap256sha256" }
variable "image_file" { type = string }
variable "image_url" { type = string }
variable "image_url_sha256" { type = string }

locals {
  project = hearth_project.shop.name
}

resource "hearth_project" "shop" {
  name = "shop"
}

resource "hearth_role_binding" "ada" {
  subject   = "user/ada"
  role      = "viewer"
  scope     = "project/${local.project}"
  condition = { networks = ["127.0.0.0/8"] }
}

resource "hearth_user" "grace" {
  name     = "Grace@example.com"
  email    = var.changed ? "hopper@example.com" : "grace@example.com"
  disabled = var.changed
}

resource "hearth_service_account" "deploy" {
  project = hearth_project.shop.id
  name    = "deploy"
}

resource "hearth_role" "restarter" {
  name    = "restarter"
  actions = var.changed ? ["vmc.vm.stop", "vmc.vm.start"] : ["vmc.vm.start"]
}

resource "hearth_identity_link" "deploy" {
  subject           = hearth_service_account.deploy.subject
  identity_provider = "vm"
  sub               = "0199c2f3-11aa-7c01-8d2e-5b7c9e0f3a41"
}

resource "hearth_group" "staff" {
  name        = "Staff"
  members     = [var.changed ? hearth_service_account.deploy.id : hearth_user.grace.id]
  require_mfa = var.changed
}

resource "hearth_client_scope" "orders" {
  name           = "https://shop.example/orders"
  audiences      = var.changed ? null : ["orders-api"]
  required_roles = [hearth_group.staff.name]
  assignment     = var.changed ? "optional" : null
  claims = [
    { name = "tenant", source = var.changed ? "text:green" : "text:blue" },
    { name = "level", source = "attribute:level", tokens = ["access"], type = "integer" },
  ]
}

resource "hearth_quota" "shop" {
  project      = local.project
  vms          = var.changed ? 5 : 4
  floating_ips = 2
  memory       = var.changed ? null : "4096MiB"
}

resource "hearth_image" "os" {
  project     = local.project
  name        = "os-1.0"
  source_file = var.image_file
}

resource "hearth_image" "blank" {
  project    = local.project
  name       = "blank"
  source_url = var.image_url
  sha256     = var.image_url_sha256
  public     = var.changed
}

resource "hearth_network" "backend" {
  project     = local.project
  name        = "backend"
  subnet      = "10.0.0.0/24"
  ipv6_subnet = "auto"
  mtu         = var.changed ? 1400 : null
}

resource "hearth_security_group" "web" {
  project = local.project
  name    = "web"
  rules = [
    { direction = "ingress", traffic = var.changed ? "80,443/tcp" : "TCP:80", peer = "anyone" },
    { direction = "ingress", traffic = "tcp:22", peer = "192.0.2.7" },
  ]
}

resource "hearth_security_group" "db" {
  project         = local.project
  name            = "db"
  exclusive_rules = false
  rules           = [{ direction = "ingress", traffic = var.changed ? "tcp:2222" : "tcp:22", peer = "outside" }]
}

resource "hearth_security_group_rule" "sql" {
  project        = local.project
  security_group = hearth_security_group.db.id
  direction      = "ingress"
  traffic        = "tcp:5432"
  peer           = hearth_security_group.web.id
}

resource "hearth_backup_schedule" "snapshots" {
  project   = local.project
  name      = "snapshots"
  schedule  = "yearly 02:30"
  snapshot  = true
  labels    = { snapshots = "yes" }
  keep_last = 3
  enabled   = false
}

resource "hearth_placement_group" "spread" {
  project = local.project
  name    = "spread"
  policy  = "anti-affinity"
}

resource "hearth_vm" "web" {
  project          = local.project
  name             = "web"
  image            = hearth_image.os.id
  memory           = "0.125GiB"
  security_groups  = [hearth_security_group.web.name]
  placement_groups = [hearth_placement_group.spread.name]
  labels           = var.changed ? { role = "web", note = "{{ 6 * 7 }}" } : { Role = "web", old = "yes" }
  user_data        = "#cloud-config\n# a secret\n"
}

resource "hearth_vm" "spare" {
  project         = local.project
  name            = var.changed ? "standby" : "spare"
  image           = hearth_image.os.name
  running         = false
  vcpus           = var.changed ? 2 : 1
  memory          = var.changed ? "256MiB" : "128MiB"
  disk_size       = var.changed ? "1GiB" : null
  network         = hearth_network.backend.name
  address         = "10.0.0.9"
  mac             = "02:00:00:AA:00:02"
  description     = var.changed ? "Takes over" : null
  security_groups = var.changed ? [hearth_security_group.web.name] : null
  restart_policy  = var.changed ? "always" : null
  max_vcpus       = var.changed ? 4 : null
  volume_buses    = var.changed ? ["scsi"] : null
  cloud_init      = var.changed

  start_order      = var.changed ? 0 : 2
  start_delay      = var.changed ? null : 30
  shutdown_timeout = var.changed ? 300 : null
}

resource "hearth_vm_nic" "shared" {
  project = local.project
  vm      = hearth_vm.spare.id
  index   = 1
  mac     = "02:00:00:AA:00:01"
  mtu     = var.changed ? 1300 : null
}

resource "hearth_device_mapping" "gpu" {
  name         = "gpu"
  projects     = var.changed ? null : [local.project]
  all_projects = var.changed
}

resource "hearth_ip_pool" "public" {
  name     = "public"
  ranges   = var.changed ? ["192.0.2.100-192.0.2.109", "192.0.2.128/29"] : ["192.0.2.100-192.0.2.109"]
  projects = [local.project]
}

resource "hearth_floating_ip" "web" {
  project     = local.project
  name        = "web"
  pool        = hearth_ip_pool.public.name
  vm          = var.changed ? hearth_vm.spare.id : hearth_vm.web.id
  description = var.changed ? null : "the shop"
}

resource "hearth_load_balancer" "web" {
  project      = local.project
  name         = "balancer"
  pool         = hearth_ip_pool.public.name
  selector     = { role = "web" }
  listeners    = [{ protocol = "tcp", port = 80, target_port = var.changed ? 8080 : null }]
  health_check = var.changed ? { protocol = "http" } : null
}

resource "hearth_volume" "data" {
  project = local.project
  name    = "data"
  size    = var.changed ? "32M" : "16M"
}

resource "hearth_volume_attachment" "data" {
  project = local.project
  volume  = hearth_volume.data.id
  vm      = hearth_vm.spare.id
}

resource "hearth_dns_zone" "shop" {
  project     = local.project
  name        = "Shop.example."
  nameservers = var.changed ? ["ns1.example.net", "ns2.example.net"] : ["ns1.example.net."]
  notify      = var.changed ? ["192.0.2.53"] : []
  dnssec      = var.changed

  dnssec_algorithm = var.changed ? var.algorithm : null
  member_of        = hearth_dns_zone.catalog.id
  allow_update     = var.changed ? ["192.0.2.0/24"] : []
}

resource "hearth_dns_zone" "catalog" {
  project  = local.project
  name     = "catalog.example"
  producer = "assigned"
}

resource "hearth_dns_record" "front" {
  zone        = hearth_dns_zone.shop.id
  name        = "front"
  type        = "A"
  floating_ip = hearth_floating_ip.web.id
}

resource "hearth_dns_record" "mail" {
  zone   = hearth_dns_zone.shop.id
  name   = "@"
  type   = "MX"
  ttl    = var.changed ? 60 : null
  values = ["10 Mail.example.net."]
}

resource "hearth_dns_record" "text" {
  zone   = hearth_dns_zone.shop.id
  name   = "note"
  type   = "txt"
  values = var.changed ? ["v=spf1 -all"] : ["say \"grüß\"", format("%0300d", 1)]
}

resource "hearth_dns_record" "www" {
  zone = hearth_dns_zone.shop.id
  name = "www"
  type = "A"
  vm   = hearth_vm.web.name
}

resource "hearth_database" "orders" {
  project    = local.project
  name       = "orders"
  quota_size = var.changed ? null : "1GB"
  quota_rps  = var.changed ? 500 : null
}

data "hearth_project" "shop" { name = hearth_project.shop.name }
data "hearth_image" "tiny" { name = "tiny" }
data "hearth_database" "orders" { name = hearth_database.orders.name }
data "hearth_dns_zone" "shop" { name = hearth_dns_zone.shop.id }

data "hearth_vm" "web" {
  project = local.project
  name    = hearth_vm.web.name
}

data "hearth_vms" "web" {
  project = local.project
  labels  = { role = data.hearth_vm.web.labels.role }
}

data "hearth_volume" "data" {
  project = local.project
  name    = hearth_volume.data.name
}

data "hearth_network" "backend" {
  project = local.project
  name    = hearth_network.backend.name
}

data "hearth_floating_ip" "web" {
  project = local.project
  name    = hearth_floating_ip.web.name
}

output "data_sources" {
  value = {
    project     = data.hearth_project.shop.id == hearth_project.shop.id
    image       = data.hearth_image.tiny.public && data.hearth_image.tiny.sha256 == filesha256(var.image_file)
    database    = data.hearth_database.orders.project == "shop"
    zone        = data.hearth_dns_zone.shop.project == "shop"
    vm          = data.hearth_vm.web.memory == "128MiB"
    vms         = one(data.hearth_vms.web.vms).address == hearth_vm.web.address
    volume      = data.hearth_volume.data.serial == hearth_volume.data.serial
    network     = data.hearth_network.backend.gateway == "10.0.0.1"
    ipv6        = cidrcontains(data.hearth_network.backend.ipv6_subnet, hearth_vm.spare.ipv6_address)
    floating_ip = data.hearth_floating_ip.web.vm_id == hearth_vm.web.id
  }
}
