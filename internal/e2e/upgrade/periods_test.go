package main

import (
	"net/http"
	"testing"

	"github.com/stretchr/testify/assert"
)

func testBillingPeriods(t *testing.T, s *service) {
	for _, pod := range []string{s.first, s.second} {
		s.execute(t, pod, request{path: "/periods/k"}, "{}")
	}

	for _, pod := range []string{s.first, s.second} {
		balance := s.finished(t, send(t, pod, request{path: "/periods-balance"}), http.StatusOK)
		assert.Equal(t, "2 in the month, 2 in the week", balance.body)
	}
}
