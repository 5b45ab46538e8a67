package api

import (
	"bytes"
	"context"
	"encoding/json"
	"net/http"
	"reflect"
	"slices"
)

// A writeBack says which parts of a request replace parts of a resource. The types of this package lack the fields of
// later releases, so such a request would otherwise clear them.
type writeBack struct {
	// The path at which the resource is read.
	resource []string
	parts    []part
}

type part struct {
	// The field in the request and in the resource. Empty: the whole body.
	request, response string
	// known returns what the part's type keeps of a JSON value.
	known func(any) (any, error)
}

// recode converts a value through JSON.
func recode[T any](value any) (result T, err error) {
	data, err := json.Marshal(value)
	if err != nil {
		return result, err
	}
	decoder := json.NewDecoder(bytes.NewReader(data))
	decoder.UseNumber()
	err = decoder.Decode(&result)
	return result, err
}

func known[T any](sent any) (any, error) {
	typed, err := recode[T](sent)
	if err != nil {
		return nil, err
	}
	return recode[any](typed)
}

// withUnknownFields reads the resource that a request changes, and returns the request's body with the resource's
// unknown fields.
func (c *Client) withUnknownFields(ctx context.Context, r request) (any, error) {
	var raw json.RawMessage
	err := c.retry(ctx, request{service: r.service, method: http.MethodGet, path: r.writeBack.resource}, &raw)
	if kind := Kind(err); kind == "not_found" || kind == "permission_denied" {
		// The caller cannot have read it either.
		return r.body, nil
	}
	if err != nil {
		return nil, err
	}
	resource, err := recode[any](raw)
	if err != nil {
		return nil, err
	}
	body, err := recode[any](r.body)
	if err != nil {
		return nil, err
	}
	for _, part := range r.writeBack.parts {
		sent := field(resource, part.response)
		understood, err := part.known(sent)
		if err != nil {
			return nil, err
		}
		restore(field(body, part.request), understood, sent)
	}
	return body, nil
}

func field(object any, name string) any {
	if name == "" {
		return object
	}
	fields, _ := object.(map[string]any)
	return fields[name]
}

// protocol returns an object's protocol. A health check that omits it uses TCP.
func protocol(object map[string]any) any {
	if value, isSet := object["protocol"]; isSet {
		return value
	}
	return "tcp"
}

// restore adds to current the fields that sent has and known lacks. Items of arrays have no identity, so a changed item
// counts as a new one and gets nothing. So does an object with another protocol, such as a replaced health check.
func restore(current, known, sent any) {
	switch current := current.(type) {
	case map[string]any:
		knownFields, _ := known.(map[string]any)
		sentFields, _ := sent.(map[string]any)
		if !reflect.DeepEqual(protocol(current), protocol(knownFields)) {
			return
		}
		for name, value := range sentFields {
			_, isKnown := knownFields[name]
			_, isSet := current[name]
			if !isKnown && !isSet && value != nil {
				current[name] = value
			} else {
				restore(current[name], knownFields[name], value)
			}
		}
	case []any:
		knownItems, _ := known.([]any)
		sentItems, _ := sent.([]any)
		unmatched := slices.Clone(knownItems)
		for _, item := range current {
			at := slices.IndexFunc(unmatched, func(each any) bool { return reflect.DeepEqual(each, item) })
			if at >= 0 {
				restore(item, knownItems[at], sentItems[at])
				unmatched[at] = nil
			}
		}
	}
}
