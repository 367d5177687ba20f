// The Warren provider for Terraform and OpenTofu.
package main

import (
	"context"
	"log"

	"github.com/hashicorp/terraform-plugin-framework/providerserver"

	"terraform-provider-warren/internal/provider"
)

// Set by the build script.
var version = "dev"

func main() {
	options := providerserver.ServeOpts{Address: "terraform.local/warren/warren"}
	if err := providerserver.Serve(context.Background(), provider.New(version), options); err != nil {
		log.Fatal(err)
	}
}
