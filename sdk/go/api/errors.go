package api

import (
	"errors"
	"fmt"
	"strings"
)

// The reasons that are more precise than an error's kind. Later releases add others.
const (
	// The request's If-Match does not hold.
	ReasonEtagMismatch = "etag_mismatch"
	// An ordinary access token may not create or export credentials.
	ReasonCredentialsTokenRequired = "credentials_token_required"
	// No node could run the VM even if it were empty.
	ReasonExceedsEveryNode = "exceeds_every_node"
)

// An Error is a refusal by a server.
type Error struct {
	Status    int
	Kind      string
	Message   string
	Hint      string
	RequestID string `json:"request_id"`
	// One of the Reason constants, or else the same as Kind.
	Reason string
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
	return &Error{Kind: "not_found", Reason: "not_found", Message: fmt.Sprintf(format, arguments...)}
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

// Reason returns the reason of a server's refusal, such as [ReasonEtagMismatch]. For other errors it is empty.
func Reason(err error) string {
	var refusal *Error
	if errors.As(err, &refusal) {
		return refusal.Reason
	}
	return ""
}

// Servers up to release 42771329 send no reason, so their text is classified here.
func reasonOfOlderServer(e *Error) string {
	switch {
	case strings.HasPrefix(e.Message, "`If-Match` failed"):
		return ReasonEtagMismatch
	case strings.Contains(e.Hint, "hearth-credentials"), strings.Contains(e.Hint, "hearth-dns-keys"):
		return ReasonCredentialsTokenRequired
	case strings.Contains(e.Hint, "no deletion would help"):
		return ReasonExceedsEveryNode
	}
	return e.Kind
}
