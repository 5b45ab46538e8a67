package provider

import (
	"reflect"
	"regexp"
	"slices"

	"hearth/terraform/internal/size"
)

func ptr[T any](v T) *T { return &v }

// value returns the zero value for nil.
func value[T any](p *T) (v T) {
	if p != nil {
		v = *p
	}
	return v
}

// nonZero returns nil for the zero value.
func nonZero[T comparable](v T) *T {
	if v == *new(T) {
		return nil
	}
	return &v
}

// nonEmpty returns nil for an empty list.
func nonEmpty[T any](list []T) []T {
	if len(list) == 0 {
		return nil
	}
	return list
}

// orEmpty returns a list that is sent even if it is empty.
func orEmpty[T any](list []T) []T { return append([]T{}, list...) }

func differs[T any](a, b T) bool { return !reflect.DeepEqual(a, b) }

// changed returns the planned value if it is not the old one, for a request that leaves omitted fields alone.
func changed[T any](planned, old *T) *T {
	if differs(planned, old) {
		return planned
	}
	return nil
}

// toBytes converts a size that the schema has validated.
func toBytes(text *string) *int64 {
	if text == nil {
		return nil
	}
	bytes, _ := size.Parse(*text)
	return &bytes
}

func fromBytes(bytes *int64) *string {
	if bytes == nil {
		return nil
	}
	return ptr(size.Format(*bytes))
}

func convert[From, To any](list []From, one func(From) To) (converted []To) {
	for _, item := range list {
		converted = append(converted, one(item))
	}
	return converted
}

var isID = regexp.MustCompile(`^[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}$`).MatchString

// first returns nil if no item matches.
func first[T any](list []T, matches func(T) bool) *T {
	if at := slices.IndexFunc(list, matches); at >= 0 {
		return &list[at]
	}
	return nil
}

// changedFromZero is `changed` for a field that older servers refuse: an absent old value counts as the zero value.
func changedFromZero[T any](planned, old *T) *T { return changed(planned, ptr(value(old))) }

// changedList is the same for a list.
func changedList(planned, old []string) []string {
	if slices.Equal(planned, old) {
		return nil
	}
	return planned
}
