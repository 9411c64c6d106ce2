package docstest_test

import (
	"crypto/tls"
	"net/http"
	"os"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware/zklock"
)

// This file compiles the code of docs/operation/zookeeper.md.

var _, _ = serveWithZooKeeper, secureZooKeeper

func serveWithZooKeeper(mux *http.ServeMux, payHandler http.Handler) error {
	locks, err := zklock.New([]string{"zk-0:2181", "zk-1:2181", "zk-2:2181"})
	if err != nil {
		return err
	}
	defer locks.Close()

	guard := httplock.New(locks, keyfuncs.PathValue("order"))
	mux.Handle("POST /orders/{order}/pay", guard(payHandler))
	return http.ListenAndServe("localhost:8080", mux)
}

func secureZooKeeper(servers []string, tlsConfig *tls.Config) (*zklock.Locker, error) {
	dialer := &tls.Dialer{Config: tlsConfig}
	locks, err := zklock.New(servers,
		zklock.WithDialer(dialer.DialContext),
		zklock.WithAuth("digest", []byte("shop:"+os.Getenv("ZOOKEEPER_PASSWORD"))))
	return locks, err
}
