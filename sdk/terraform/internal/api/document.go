// Package api has the gateway's OpenAPI document, and the REST client that is generated from it.
package api

//go:generate cp ../../../openapi.json openapi.json
//go:generate go tool oapi-codegen -generate types,client -package api -o client.go openapi.json

import (
	_ "embed"
	"encoding/json"
	"path"
	"sync"
)

//go:embed openapi.json
var documentText []byte

// Schema is the part of a JSON Schema that the provider uses.
type Schema struct {
	Ref         string            `json:"$ref"`
	Type        string            `json:"type"`
	Description string            `json:"description"`
	Enum        []string          `json:"enum"`
	Items       *Schema           `json:"items"`
	Properties  map[string]Schema `json:"properties"`
	Required    []string          `json:"required"`
}

type openAPIDocument struct {
	Paths map[string]map[string]struct {
		OperationID string
		RequestBody struct {
			Content map[string]struct{ Schema Schema }
		}
	}
	Components struct{ Schemas map[string]Schema }
}

var document = sync.OnceValue(func() (parsed openAPIDocument) {
	if err := json.Unmarshal(documentText, &parsed); err != nil {
		panic(err)
	}
	return parsed
})

// Component returns the schema with this name, such as "Group". It panics if there is none.
func Component(name string) Schema {
	schema, ok := document().Components.Schemas[name]
	if !ok {
		panic("the OpenAPI document has no schema " + name)
	}
	return schema
}

// RequestBody returns the schema of an operation's body. It panics if there is no such operation.
func RequestBody(operationID string) Schema {
	for _, operations := range document().Paths {
		for _, operation := range operations {
			if operation.OperationID == operationID {
				return operation.RequestBody.Content["application/json"].Schema
			}
		}
	}
	panic("the OpenAPI document has no operation " + operationID)
}

// Field returns the schema of a property, with its reference resolved. It panics if there is no such property.
func (s Schema) Field(name string) Schema {
	field, ok := s.Properties[name]
	if !ok {
		panic("the OpenAPI schema has no property " + name)
	}
	return field.Resolved()
}

// Resolved follows a reference, and keeps the description at the place of use.
func (s Schema) Resolved() Schema {
	if s.Ref == "" {
		return s
	}
	target := Component(path.Base(s.Ref))
	if s.Description != "" {
		target.Description = s.Description
	}
	return target
}
