# None of these can be created by an operator of the project `shop`.

terraform {
  required_providers {
    hearth = { source = "hearth.internal/hearth/hearth" }
  }
}

# The API would accept this, because it is identical to the existing group.
resource "hearth_placement_group" "taken" {
  name   = "spread"
  policy = "anti-affinity"
}

resource "hearth_image" "corrupt" {
  name        = "corrupt"
  source_file = "main.tf"
  sha256      = sha256("something else")
}

resource "hearth_image" "unverified" {
  name       = "unverified"
  source_url = "http://127.0.0.1/disk.img"
}

resource "hearth_quota" "forbidden" {
  vms = 100
}
