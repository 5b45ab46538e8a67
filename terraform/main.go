// The Terraform and OpenTofu provider for Hearth. See docs/guides/terraform.md.
package main

import (
	"context"
	"log"

	"github.com/hashicorp/terraform-plugin-framework/providerserver"

	"hearth/terraform/internal/provider"
)

func main() {
	options := providerserver.ServeOpts{Address: "hearth.internal/hearth/hearth"}
	if err := providerserver.Serve(context.Background(), provider.New, options); err != nil {
		log.Fatal(err)
	}
}
