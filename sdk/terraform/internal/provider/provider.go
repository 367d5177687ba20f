// Package provider manages Warren's objects through the gateway's REST API.
//
// kinds.go lists each kind of object and its attributes. resource.go has the lifecycle that they all share, and
// plan_check.go asks the gateway whether a plan would succeed.
package provider

import (
	"context"
	"os"

	"github.com/hashicorp/terraform-plugin-framework/datasource"
	"github.com/hashicorp/terraform-plugin-framework/path"
	"github.com/hashicorp/terraform-plugin-framework/provider"
	"github.com/hashicorp/terraform-plugin-framework/provider/schema"
	"github.com/hashicorp/terraform-plugin-framework/resource"
	"github.com/hashicorp/terraform-plugin-framework/types"

	"terraform-provider-warren/internal/api"
)

type warrenProvider struct{ version string }

// configuredProvider is what the objects of one provider block share.
type configuredProvider struct {
	client *api.Client
	ledger *ledger
}

// New returns a constructor of the provider.
func New(version string) func() provider.Provider {
	return func() provider.Provider { return &warrenProvider{version} }
}

func (p *warrenProvider) Metadata(_ context.Context, _ provider.MetadataRequest, resp *provider.MetadataResponse) {
	resp.TypeName = "warren"
	resp.Version = p.version
}

func (p *warrenProvider) Schema(_ context.Context, _ provider.SchemaRequest, resp *provider.SchemaResponse) {
	resp.Schema = schema.Schema{
		MarkdownDescription: "Manages the customers, groups, resources and credentials of a Warren gateway.",
		Attributes: map[string]schema.Attribute{
			"url": schema.StringAttribute{
				Optional:            true,
				MarkdownDescription: "The gateway's `https://` URL. Defaults to `WARREN_API`.",
			},
			"token": schema.StringAttribute{
				Optional:            true,
				Sensitive:           true,
				MarkdownDescription: "An API token, or `@FILE`. Defaults to `WARREN_TOKEN`.",
			},
			"ca_file": schema.StringAttribute{
				Optional:            true,
				MarkdownDescription: "A PEM file with CA certificates to trust besides the system's. Defaults to `WARREN_CA`.",
			},
		},
	}
}

func (p *warrenProvider) Configure(ctx context.Context, req provider.ConfigureRequest, resp *provider.ConfigureResponse) {
	// The gateway may be created in the same run. Terraform then configures the provider again before it applies.
	if !req.Config.Raw.IsFullyKnown() {
		return
	}
	setting := func(name, variable string) string {
		var value types.String
		resp.Diagnostics.Append(req.Config.GetAttribute(ctx, path.Root(name), &value)...)
		// An empty value must not fall back to the environment, which may hold a more powerful token.
		if value.IsNull() {
			return os.Getenv(variable)
		}
		return value.ValueString()
	}
	client, err := newClient(setting("url", "WARREN_API"), setting("token", "WARREN_TOKEN"), setting("ca_file", "WARREN_CA"))
	if err != nil {
		resp.Diagnostics.AddError("Invalid Warren provider configuration", err.Error())
		return
	}
	resp.ResourceData = &configuredProvider{client, newLedger()}
}

func (p *warrenProvider) Resources(context.Context) (constructors []func() resource.Resource) {
	for _, kind := range kinds() {
		constructors = append(constructors, func() resource.Resource { return &objectResource{kind: kind} })
	}
	return constructors
}

func (p *warrenProvider) DataSources(context.Context) []func() datasource.DataSource { return nil }
