# The VMs of a Kubernetes cluster, with their network and their identity. See docs/tutorials/kubernetes.md.

terraform {
  required_providers {
    hearth = { source = "hearth.internal/hearth/hearth" }
  }
}

variable "name" {
  description = "The name of the cluster, and of the project that is created for it."
  default     = "k8s"
}

variable "image" {
  description = "A public image of Debian 13 with cloud-init."
  default     = "debian-13"
}

variable "workers" { default = 2 }
variable "vcpus" { default = 2 }
variable "memory" { default = "4GiB" }
variable "disk_size" { default = "20GiB" }
variable "pod_range" { default = "10.244.0.0/16" }

locals {
  project   = hearth_project.cluster.name
  user_data = join("\n", [file("${path.module}/install.sh"), file("${path.module}/configure.sh")])
}

# A project of its own, because the controllers' role applies to every VM and volume in it.
resource "hearth_project" "cluster" {
  name = var.name
}

resource "hearth_network" "nodes" {
  project          = local.project
  name             = "nodes"
  subnet           = "10.30.0.0/24"
  secondary_ranges = [var.pod_range]
}

resource "hearth_security_group" "nodes" {
  project = local.project
  name    = "nodes"
  rules = [
    { direction = "ingress", traffic = "any", peer = hearth_network.nodes.subnet },
    { direction = "ingress", traffic = "any", peer = var.pod_range },
    # For load balancers: the node ports, and kube-proxy's health check.
    { direction = "ingress", traffic = "tcp:30000-32767,udp:30000-32767,tcp:10256", peer = "outside" },
  ]
}

resource "hearth_security_group" "api_server" {
  project = local.project
  name    = "api-server"
  rules   = [{ direction = "ingress", traffic = "tcp:6443", peer = "outside" }]
}

resource "hearth_vm" "control" {
  project         = local.project
  name            = "control"
  image           = var.image
  vcpus           = var.vcpus
  memory          = var.memory
  disk_size       = var.disk_size
  network         = hearth_network.nodes.name
  security_groups = [hearth_security_group.nodes.name, hearth_security_group.api_server.name]
  user_data       = local.user_data

  # The cloud controller labels its nodes.
  lifecycle { ignore_changes = [labels] }
}

resource "hearth_vm" "worker" {
  count           = var.workers
  project         = local.project
  name            = "worker${count.index + 1}"
  image           = var.image
  vcpus           = var.vcpus
  memory          = var.memory
  disk_size       = var.disk_size
  network         = hearth_network.nodes.name
  security_groups = [hearth_security_group.nodes.name]
  user_data       = local.user_data

  lifecycle { ignore_changes = [labels] }
}

# A port forward, because a floating IP of the VM's own would expose its node ports too.
resource "hearth_floating_ip" "api_server" {
  project = local.project
  name    = "api-server"
}

resource "hearth_port_forward" "api_server" {
  project     = local.project
  floating_ip = hearth_floating_ip.api_server.name
  protocol    = "tcp"
  port        = 6443
  vm          = hearth_vm.control.name
}

resource "hearth_role" "controllers" {
  name    = "${var.name}-controllers"
  actions = split("\n", trimspace(file("${path.module}/permissions.txt")))
}

resource "hearth_service_account" "controllers" {
  project = local.project
  name    = "controllers"
}

resource "hearth_role_binding" "controllers" {
  subject = hearth_service_account.controllers.subject
  role    = hearth_role.controllers.name
  scope   = "project/${local.project}"
}

# Only the control plane's VM is linked, because every pod on a linked VM can sign in as the account.
resource "hearth_identity_link" "control" {
  subject           = hearth_service_account.controllers.subject
  identity_provider = "vm"
  sub               = hearth_vm.control.id
}

output "api_server" { value = hearth_floating_ip.api_server.address }

output "helm_values" {
  value = yamlencode({
    hearth = {
      project        = local.project
      clusterName    = var.name
      serviceAccount = "${local.project}/${hearth_service_account.controllers.name}"
      podRange       = var.pod_range
    }
  })
}
