//go:build suites

package main

// The test suites of nats.go need these modules. The imports keep them in go.mod.
import (
	_ "github.com/golang/protobuf/proto"
	_ "github.com/nats-io/nats.go/encoders/protobuf"
	_ "github.com/synadia-io/orbit.go/ntf-client"
)
