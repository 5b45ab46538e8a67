package main

import (
	"cmp"
	"encoding/json"
	"fmt"
	"strings"
)

// The parts of OpenAPI 3.1 that the generator reads.
type document struct {
	Paths      map[string]map[string]operation
	Components struct{ Schemas map[string]*schema }
}

type operation struct {
	OperationID string
	DryRun      bool `json:"x-dry-run"`
	Parameters  []parameter
	RequestBody *body
	Responses   map[string]body
}

type parameter struct {
	Name, In string
	Schema   *schema
}

type body struct {
	Content map[string]struct{ Schema *schema }
}

type schema struct {
	Ref                  string `json:"$ref"`
	Type                 typeList
	OneOf                []*schema
	Items                *schema
	Properties           map[string]*schema
	AdditionalProperties json.RawMessage
	Required             []string
}

// typeList is one type, or several.
type typeList []string

func (t *typeList) UnmarshalJSON(data []byte) error {
	var one string
	if json.Unmarshal(data, &one) == nil {
		*t = typeList{one}
		return nil
	}
	return json.Unmarshal(data, (*[]string)(t))
}

// A section is what is used of one document.
type section struct {
	document   string
	operations []usedOperation
	fields     map[string][]string
	// The Go names of schemas whose own name another document has too.
	typeNames map[string]string
}

type usedOperation struct {
	id, name string
	query    []string
}

func parseSelection(text string) ([]*section, error) {
	var sections []*section
	for line := range strings.Lines(strings.ReplaceAll(text, "\n  ", " ")) {
		words := strings.Fields(line)
		if len(words) == 0 || strings.HasPrefix(line, "#") {
			continue
		}
		if strings.HasPrefix(line, "[") {
			sections = append(sections, &section{document: strings.Trim(words[0], "[]"), fields: map[string][]string{}, typeNames: map[string]string{}})
			continue
		}
		if sections == nil {
			return nil, fmt.Errorf("`%s` is outside a section", words[0])
		}
		current := sections[len(sections)-1]
		if name, isSchema := strings.CutSuffix(words[0], ":"); isSchema {
			name, typeName, _ := strings.Cut(name, "=")
			current.fields[name] = words[1:]
			current.typeNames[name] = exported(cmp.Or(typeName, name))
		} else {
			id, name, _ := strings.Cut(words[0], "=")
			current.operations = append(current.operations, usedOperation{id, cmp.Or(name, id), words[1:]})
		}
	}
	return sections, nil
}
