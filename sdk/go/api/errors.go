package api

import (
	"errors"
	"fmt"
)

// An Error is a refusal by a server.
type Error struct {
	Status    int
	Kind      string
	Message   string
	Hint      string
	RequestID string `json:"request_id"`
}

func (e *Error) Error() string {
	text := e.Message
	if e.Hint != "" {
		text += "\n\nHint: " + e.Hint
	}
	if e.RequestID != "" {
		text += "\nRequest ID: " + e.RequestID
	}
	return text
}

// NotFound returns an error for which IsNotFound is true.
func NotFound(format string, arguments ...any) error {
	return &Error{Kind: "not_found", Message: fmt.Sprintf(format, arguments...)}
}

// IsNotFound tells whether Hearth said that a resource does not exist. A reverse proxy's 404 does not count.
func IsNotFound(err error) bool { return Kind(err) == "not_found" }

// Kind returns the kind of a server's refusal, such as "failed_precondition". For other errors it is empty.
func Kind(err error) string {
	var refusal *Error
	if errors.As(err, &refusal) {
		return refusal.Kind
	}
	return ""
}
