// Generates the REST client from the OpenAPI documents, for the operations and fields in api/used.txt.
//
// It fails when the documents lack one of them, or when a request has a required field that is not used.
package main

//go:generate go run .

import (
	"log"
	"os"
)

// Relative to this directory.
const (
	selectionFile = "../../api/used.txt"
	clientFile    = "../../api/generated.go"
	documents     = "../../../../openapi"
)

func main() {
	selection, err := os.ReadFile(selectionFile)
	if err != nil {
		log.Fatal(err)
	}
	code, err := generate(string(selection), os.DirFS(documents))
	if err != nil {
		log.Fatal(err)
	}
	if err := os.WriteFile(clientFile, code, 0o644); err != nil {
		log.Fatal(err)
	}
}
