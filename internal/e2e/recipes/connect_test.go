package recipes_test

import (
	"context"
	"net/http"
	"testing"

	"connectrpc.com/connect"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"google.golang.org/protobuf/types/known/emptypb"

	"github.com/reqlock/reqlock/internal/testkit/sitetest"
	"github.com/reqlock/reqlock/middleware/lock"
	"github.com/reqlock/reqlock/middleware/memlock"
)

func TestConnectClientGetsTheReasonOfADenial(t *testing.T) {
	const procedure = "/shop.Orders/Pay"
	pay := func(_ context.Context, request *emptypb.Empty) (*emptypb.Empty, error) { return request, nil }
	mux, locks := http.NewServeMux(), memlock.New()
	addConnectService(mux, locks, user, procedure, connect.NewUnaryHandlerSimple(procedure, pay))
	server := sitetest.Serve(t, mux, true)
	lease, err := locks.Acquire(t.Context(), "bob", lock.Options{})
	require.NoError(t, err)
	t.Cleanup(func() { assert.NoError(t, lease.Release(context.Background())) })

	for name, protocol := range map[string]connect.ClientOption{
		"Connect": connect.WithProtoJSON(), "gRPC": connect.WithGRPC(), "gRPC-Web": connect.WithGRPCWeb(),
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			client := connect.NewClient[emptypb.Empty, emptypb.Empty](server.Client(), server.URL+procedure, protocol)
			callAs := func(caller string) error {
				request := connect.NewRequest(&emptypb.Empty{})
				request.Header().Set("X-User", caller)
				_, err := client.CallUnary(t.Context(), request)
				return err
			}

			assert.NoError(t, callAs("ann"))
			assert.EqualError(t, callAs("bob"), "resource_exhausted: busy")
			assert.EqualError(t, callAs(""), "invalid_argument: no_key")
		})
	}
}
