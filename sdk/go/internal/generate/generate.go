package main

import (
	"encoding/json"
	"errors"
	"fmt"
	"go/format"
	"io/fs"
	"maps"
	"path"
	"slices"
	"strings"
)

const header = `// Code generated from used.txt and openapi/*.json by "go generate". DO NOT EDIT.

package api

import "context"
`

// A generator writes the code of one document.
type generator struct {
	*section
	source  document
	structs map[string]string
	// The constructors of query parameters, which all documents share.
	params map[string]string
	errors []error
}

func generate(selection string, documents fs.FS) ([]byte, error) {
	sections, err := parseSelection(selection)
	if err != nil {
		return nil, err
	}
	code, params := header, map[string]string{}
	for _, used := range sections {
		g := generator{section: used, structs: map[string]string{}, params: params}
		data, err := fs.ReadFile(documents, used.document+".json")
		if err == nil {
			err = json.Unmarshal(data, &g.source)
		}
		if err != nil {
			return nil, fmt.Errorf("reading %s.json: %w", used.document, err)
		}
		for _, operation := range used.operations {
			code += g.operation(operation)
		}
		for _, name := range slices.Sorted(maps.Keys(used.fields)) {
			if g.structs[name] == "" {
				g.fail("no operation uses the schema `%s`", name)
			}
			code += g.structs[name]
		}
		if g.errors != nil {
			return nil, errors.Join(g.errors...)
		}
	}
	for _, name := range slices.Sorted(maps.Keys(params)) {
		code += params[name]
	}
	return format.Source([]byte(code))
}

func (g *generator) fail(message string, arguments ...any) string {
	g.errors = append(g.errors, fmt.Errorf(g.document+".json: "+message, arguments...))
	return ""
}

func (g *generator) operation(used usedOperation) string {
	for route, methods := range g.source.Paths {
		for method, found := range methods {
			if found.OperationID == used.id {
				return g.method(strings.ToUpper(method), route, found, used)
			}
		}
	}
	return g.fail("there is no operation `%s`", used.id)
}

func (g *generator) method(method, route string, op operation, used usedOperation) string {
	parameters := []string{"ctx context.Context"}
	var segments []string
	for segment := range strings.SplitSeq(route[1:], "/") {
		if name, isParameter := strings.CutPrefix(segment, "{"); isParameter {
			name = variable(strings.TrimSuffix(name, "}"))
			parameters, segments = append(parameters, name+" string"), append(segments, name)
		} else {
			segments = append(segments, fmt.Sprintf("%q", segment))
		}
	}
	request := fmt.Sprintf("service: %q, method: %q, path: []string{%s}", g.document, method, strings.Join(segments, ", "))
	if op.DryRun {
		request += ", hasDryRun: true"
	}
	if op.RequestBody != nil {
		if content, isJSON := op.RequestBody.Content["application/json"]; isJSON {
			goType, _ := g.goType(content.Schema, "", true)
			parameters, request = append(parameters, "body "+goType), request+", body: body"
			request += g.writeBack(method, route, segments, content.Schema)
		} else {
			parameters, request = append(parameters, "upload *Upload"), request+", upload: upload"
		}
	}
	name, comment := exported(used.name), fmt.Sprintf("calls %s %s.", method, route)
	if len(used.query) > 0 {
		parameters, request = append(parameters, "query ...Param"), request+", query: query"
		comment += " It takes " + strings.Join(g.query(op, used.query), " and ") + "."
	}
	signature := fmt.Sprintf("\n// %s %s\nfunc (c *Client) %[1]s(%[3]s)", name, comment, strings.Join(parameters, ", "))
	for _, status := range slices.Sorted(maps.Keys(op.Responses)) {
		if content, isJSON := op.Responses[status].Content["application/json"]; isJSON && status[0] == '2' {
			result, _ := g.goType(content.Schema, "", false)
			return fmt.Sprintf("%s (*%s, error) {\nreturn call[%[2]s](ctx, c, request{%s})\n}\n", signature, result, request)
		}
	}
	return fmt.Sprintf("%s error {\nreturn c.do(ctx, request{%s}, nil)\n}\n", signature, request)
}

// query returns links to the constructors of an operation's query parameters.
func (g *generator) query(op operation, names []string) (links []string) {
	for _, name := range names {
		at := slices.IndexFunc(op.Parameters, func(p parameter) bool { return p.Name == name && p.In == "query" })
		if at < 0 {
			g.fail("`%s` has no query parameter `%s`", op.OperationID, name)
			continue
		}
		constructor := "With" + exported(name)
		goType, _ := g.goType(op.Parameters[at].Schema, name, true)
		g.params[name] = fmt.Sprintf("\n// %s sets the query parameter %s.\nfunc %[1]s(value %[3]s) Param { return Param{%[2]q, value} }\n", constructor, name, goType)
		links = append(links, "["+constructor+"]")
	}
	return links
}

// goType returns the type of a schema, and whether it may be null. An inline object gets the given name.
func (g *generator) goType(s *schema, name string, inRequest bool) (goType string, nullable bool) {
	if s.Ref != "" {
		return g.goType(g.source.Components.Schemas[path.Base(s.Ref)], path.Base(s.Ref), inRequest)
	}
	isNull := func(s *schema) bool { return slices.Equal(s.Type, typeList{"null"}) }
	if others := slices.DeleteFunc(slices.Clone(s.OneOf), isNull); len(others) == 1 {
		goType, _ = g.goType(others[0], name, inRequest)
		return goType, true
	}
	nullable = slices.Contains(s.Type, "null")
	is := func(kind string) bool { return slices.Contains(s.Type, kind) }
	var values schema
	switch {
	case is("string"):
		goType = "string"
	case is("integer"):
		goType = "int64"
	case is("boolean"):
		goType = "bool"
	case is("array"):
		goType = "[]" + g.fieldType(s.Items, name, inRequest, true)
	case s.Properties != nil:
		goType = g.object(s, name, inRequest)
	case is("object") && json.Unmarshal(s.AdditionalProperties, &values) == nil && values.Type != nil:
		goType = "map[string]" + g.fieldType(&values, name, inRequest, true)
	case is("object"):
		goType = "map[string]any"
	default:
		g.fail("the type of `%s` is not supported", name)
	}
	return goType, nullable
}

// fieldType is a pointer if the value may be absent and its type has no nil.
func (g *generator) fieldType(s *schema, name string, inRequest, required bool) string {
	goType, nullable := g.goType(s, name, inRequest)
	if (nullable || !required) && !strings.HasPrefix(goType, "[]") && !strings.HasPrefix(goType, "map[") {
		return "*" + goType
	}
	return goType
}

func (g *generator) object(s *schema, name string, inRequest bool) string {
	used, isListed := g.fields[name]
	if !isListed {
		return g.fail("the schema `%s` is needed; list its fields", name)
	}
	for _, field := range s.Required {
		if inRequest && !slices.Contains(used, field) {
			g.fail("requests need the field `%s` of `%s`", field, name)
		}
	}
	code := fmt.Sprintf("\ntype %s struct {\n", g.typeNames[name])
	for _, field := range used {
		property := s.Properties[field]
		if property == nil {
			return g.fail("`%s` has no field `%s`", name, field)
		}
		required, tag := slices.Contains(s.Required, field), field
		if !required {
			tag += ",omitzero"
		}
		code += fmt.Sprintf("%s %s `json:%q`\n", exported(field), g.fieldType(property, name+exported(field), inRequest, required), tag)
	}
	g.structs[name] = code + "}\n"
	return g.typeNames[name]
}

var initialisms = strings.Fields("cpu dns ds gc ha id ip mac mfa mtu nic os pd rps sha256 ssh tpm ttl url vm")

func exported(name string) (goName string) {
	for word := range strings.SplitSeq(name, "_") {
		if slices.Contains(initialisms, word) {
			word = strings.ToUpper(word)
		}
		goName += strings.ToUpper(word[:1]) + word[1:]
	}
	return goName
}

func variable(name string) string {
	if name == "type" {
		return "kind"
	}
	if first, rest, isCompound := strings.Cut(name, "_"); isCompound {
		return first + exported(rest)
	}
	return name
}
