package provider

// Converts between Terraform's values and decoded JSON.

import (
	"math/big"

	"github.com/hashicorp/terraform-plugin-go/tftypes"
)

// values are the attributes of an object.
type values = map[string]tftypes.Value

// attributesOf returns a copy of an object's attributes, which is empty if it is null.
func attributesOf(value tftypes.Value) values {
	var shared values
	must(value.As(&shared))
	attributes := values{}
	for name, attribute := range shared {
		attributes[name] = attribute
	}
	return attributes
}

// toJSON returns nil for a null or unknown value, and omits such attributes.
func toJSON(value tftypes.Value) any {
	if !value.IsKnown() || value.IsNull() {
		return nil
	}
	switch value.Type().(type) {
	case tftypes.Object, tftypes.Map:
		fields := object{}
		for name, field := range attributesOf(value) {
			if converted := toJSON(field); converted != nil {
				fields[name] = converted
			}
		}
		return fields
	case tftypes.List, tftypes.Set:
		items := []any{}
		for _, item := range as[[]tftypes.Value](value) {
			items = append(items, toJSON(item))
		}
		return items
	}
	switch {
	case value.Type().Is(tftypes.Bool):
		return as[bool](value)
	case value.Type().Is(tftypes.Number):
		exact := as[big.Float](value)
		number, _ := exact.Float64()
		return number
	default:
		return as[string](value)
	}
}

// fromJSON returns null for an empty value, because the API reports an unset value as empty.
func fromJSON(valueType tftypes.Type, value any) tftypes.Value {
	if isEmpty(value) {
		return tftypes.NewValue(valueType, nil)
	}
	switch typed := valueType.(type) {
	case tftypes.Object:
		fields := values{}
		for name, fieldType := range typed.AttributeTypes {
			fields[name] = fromJSON(fieldType, value.(object)[name])
		}
		return tftypes.NewValue(typed, fields)
	case tftypes.Map:
		entries := values{}
		for key, entry := range value.(object) {
			entries[key] = fromJSON(typed.ElementType, entry)
		}
		return tftypes.NewValue(typed, entries)
	case tftypes.List:
		return tftypes.NewValue(typed, itemsFromJSON(typed.ElementType, value))
	case tftypes.Set:
		return tftypes.NewValue(typed, itemsFromJSON(typed.ElementType, value))
	}
	return tftypes.NewValue(valueType, value)
}

func itemsFromJSON(itemType tftypes.Type, value any) (items []tftypes.Value) {
	for _, item := range value.([]any) {
		items = append(items, fromJSON(itemType, item))
	}
	return items
}

func isEmpty(value any) bool {
	switch typed := value.(type) {
	case object:
		return len(typed) == 0
	case []any:
		return len(typed) == 0
	}
	return value == nil || value == ""
}

func unknown(valueType tftypes.Type) tftypes.Value {
	return tftypes.NewValue(valueType, tftypes.UnknownValue)
}

func as[T any](value tftypes.Value) (result T) {
	must(value.As(&result))
	return result
}

// must is for conversions whose types the schema guarantees.
func must(err error) {
	if err != nil {
		panic(err)
	}
}
