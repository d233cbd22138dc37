//go:build suite

// These imports pin the modules that the test suite of the client needs.
package main

import (
	_ "github.com/golang-jwt/jwt/v5"
	_ "github.com/onsi/ginkgo/v2"
	_ "github.com/onsi/gomega"
)
