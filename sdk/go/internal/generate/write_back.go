package main

import (
	"fmt"
	"maps"
	"path"
	"slices"
	"strings"
)

// writeBack returns the request's field of that name, if the body shares an object type with the resource that it changes.
func (g *generator) writeBack(method, route string, segments []string, request *schema) string {
	if _, hasGet := g.source.Paths[route]["get"]; !hasGet {
		// An action or a part of a resource, such as /rules.
		route, segments = path.Dir(route), segments[:len(segments)-1]
	} else if method == "POST" {
		return ""
	}
	resource := g.parts(g.source.Paths[route]["get"].Responses["200"].Content["application/json"].Schema)
	requested := g.parts(request)
	var parts []string
	for _, requestField := range slices.Sorted(maps.Keys(requested)) {
		if requestField != "" && !slices.Contains(g.fields[path.Base(request.Ref)], requestField) {
			continue
		}
		for _, responseField := range slices.Sorted(maps.Keys(resource)) {
			if g.objectRef(requested[requestField]) == g.objectRef(resource[responseField]) {
				goType, _ := g.goType(requested[requestField], "", true)
				parts = append(parts, fmt.Sprintf("{%q, %q, known[%s]}", requestField, responseField, goType))
			}
		}
	}
	if parts == nil {
		return ""
	}
	return fmt.Sprintf(",\nwriteBack: &writeBack{[]string{%s}, []part{%s}}", strings.Join(segments, ", "), strings.Join(parts, ", "))
}

// parts returns a body, under the empty name, and those of its fields that hold objects.
func (g *generator) parts(body *schema) map[string]*schema {
	if g.objectRef(body) == "" {
		return nil
	}
	parts := map[string]*schema{"": body}
	for name, field := range g.source.Components.Schemas[path.Base(g.objectRef(body))].Properties {
		if g.objectRef(field) != "" {
			parts[name] = field
		}
	}
	return parts
}

// objectRef names the schema of the objects in a field: its own, its items' or that of the alternative to null.
func (g *generator) objectRef(s *schema) string {
	if s == nil {
		return ""
	}
	if s.Ref != "" && g.source.Components.Schemas[path.Base(s.Ref)].Properties != nil {
		return s.Ref
	}
	for _, alternative := range s.OneOf {
		if ref := g.objectRef(alternative); ref != "" {
			return ref
		}
	}
	return g.objectRef(s.Items)
}
