package provider

import (
	"fmt"
	"slices"
	"strings"

	"github.com/hashicorp/terraform-plugin-framework/resource/schema"
	"github.com/hashicorp/terraform-plugin-framework/types"
	"github.com/hashicorp/terraform-plugin-go/tftypes"

	"terraform-provider-warren/internal/api"
)

// trait says how an attribute behaves. One without traits is optional, and can be updated.
type trait uint

const (
	required trait = 1 << iota
	// A change replaces the object.
	immutable
	// If it is omitted, the gateway chooses a value, which then stays.
	assigned
	// Only the gateway sets it.
	output
	// The gateway returns it only once, or never, so the state has the only copy.
	unreadable
	// It controls the provider, and is not sent.
	local
	sensitive
	// A list whose order does not matter.
	unordered
)

// attribute is a top-level attribute. Its type and description come from the OpenAPI document.
type attribute struct {
	name   string
	schema api.Schema
	traits trait
	// Returns the value if the attribute is omitted. isSet reports whether another attribute is configured.
	fallback func(isSet func(string) bool) any
	// What an update sends to unset the attribute, if that is not an empty value.
	reset any
	// Reports whether a configured value means the same as the one in the state.
	isEquivalent func(configured, current string) bool
	// The attributes whose update may change this output.
	changesWith []string
}

// field declares the attribute for a property of parent. A number or Boolean defaults to its zero value.
func field(parent api.Schema, name string, traits trait) attribute {
	a := attribute{name: name, schema: parent.Field(name), traits: traits}
	switch a.schema.Type {
	case "boolean":
		return a.withDefault(false)
	case "integer":
		return a.withDefault(0.0)
	}
	return a
}

// text declares a string attribute that the OpenAPI document does not describe in this form.
func text(name, description string, traits trait) attribute {
	return attribute{name: name, schema: api.Schema{Type: "string", Description: description}, traits: traits}
}

func (a attribute) withDefault(value any) attribute {
	a.fallback = func(func(string) bool) any { return value }
	return a
}

func (a attribute) withReset(value any) attribute {
	a.reset = value
	return a
}

func (a attribute) changingWith(names ...string) attribute {
	a.changesWith = names
	return a
}

// describedAs replaces a description that is about the API's partial updates.
func (a attribute) describedAs(description string) attribute {
	a.schema.Description = description
	return a
}

// has reports whether the attribute has any of the traits.
func (a attribute) has(traits trait) bool { return a.traits&traits != 0 }

func (a attribute) isInput() bool { return !a.has(output) }

// unsetValue returns what an update sends if the attribute is null.
func (a attribute) unsetValue() any {
	if a.reset != nil {
		return a.reset
	}
	return map[string]any{"string": "", "array": []any{}}[a.schema.Type]
}

// plan returns the attribute's planned value, given the whole configuration and its value in the state, if any.
func (a attribute) plan(config values, current *tftypes.Value) tftypes.Value {
	configured := config[a.name]
	if !configured.IsNull() {
		if a.isEquivalent != nil && configured.IsKnown() && current != nil && !current.IsNull() &&
			a.isEquivalent(as[string](configured), as[string](*current)) {
			return *current
		}
		return configured
	}
	if a.has(assigned | output) {
		if current == nil {
			return unknown(configured.Type())
		}
		return *current
	}
	if a.fallback == nil {
		return configured
	}
	isKnown := true
	value := a.fallback(func(name string) bool {
		isKnown = isKnown && config[name].IsKnown()
		return !config[name].IsNull()
	})
	if !isKnown {
		return unknown(configured.Type())
	}
	return fromJSON(configured.Type(), value)
}

func (a attribute) toSchema() schema.Attribute {
	described := a.schema
	if a.has(immutable) {
		described.Description += " Changing it replaces the object."
	}
	if a.has(unreadable) && !a.has(local) {
		described.Description += " It cannot be imported."
	}
	return toSchema(described, a.traits, a.has(assigned) || a.fallback != nil)
}

func toSchema(s api.Schema, traits trait, hasDefault bool) schema.Attribute {
	isOutput := traits&output != 0
	isRequired := traits&required != 0
	isOptional := !isRequired && !isOutput
	isComputed := isOutput || hasDefault
	isSensitive := traits&sensitive != 0
	description := s.Description
	if len(s.Enum) > 0 {
		description += fmt.Sprintf(" One of `%s`.", strings.Join(s.Enum, "`, `"))
	}
	nested := func(parent api.Schema) map[string]schema.Attribute {
		attributes := map[string]schema.Attribute{}
		for name := range parent.Properties {
			inner := traits & output
			if !isOutput && slices.Contains(parent.Required, name) {
				inner = required
			}
			attributes[name] = toSchema(parent.Field(name), inner, false)
		}
		return attributes
	}
	switch {
	case s.Type == "boolean":
		return schema.BoolAttribute{Required: isRequired, Optional: isOptional, Computed: isComputed, MarkdownDescription: description}
	case s.Type == "integer":
		return schema.Int64Attribute{Required: isRequired, Optional: isOptional, Computed: isComputed, MarkdownDescription: description}
	case s.Type == "string":
		return schema.StringAttribute{Required: isRequired, Optional: isOptional, Computed: isComputed, Sensitive: isSensitive, MarkdownDescription: description}
	case s.Type == "array" && s.Items.Resolved().Type == "object":
		item := schema.NestedAttributeObject{Attributes: nested(s.Items.Resolved())}
		return schema.ListNestedAttribute{NestedObject: item, Optional: isOptional, Computed: isComputed, Sensitive: isSensitive, MarkdownDescription: description}
	case s.Type == "array" && traits&unordered != 0:
		return schema.SetAttribute{ElementType: types.StringType, Required: isRequired, Optional: isOptional, Computed: isComputed, MarkdownDescription: description}
	case s.Type == "array":
		return schema.ListAttribute{ElementType: types.StringType, Required: isRequired, Optional: isOptional, Computed: isComputed, MarkdownDescription: description}
	case len(s.Properties) == 0:
		return schema.MapAttribute{ElementType: types.StringType, Optional: isOptional, Computed: isComputed, MarkdownDescription: description}
	default:
		return schema.SingleNestedAttribute{Attributes: nested(s), Required: isRequired, Optional: isOptional, Computed: isComputed, Sensitive: isSensitive, MarkdownDescription: description}
	}
}
