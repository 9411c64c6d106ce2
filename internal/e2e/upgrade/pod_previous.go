package main

import (
	"net/http"
	"time"

	"github.com/reqlock/reqlock/httplock"
	"github.com/reqlock/reqlock/keyfuncs"
	"github.com/reqlock/reqlock/middleware/once"
	"github.com/reqlock/reqlock/middleware/preset"
	"github.com/reqlock/reqlock/middleware/replay"
)

// This file may use only the API of the previous release.
func init() {
	for _, setup := range []string{"redislock", "redsynclock", "pglock"} {
		laterRoutes[setup] = append(laterRoutes[setup], (*pod).addDoubleClick, (*pod).addRepairs)
	}
}

func (p *pod) addDoubleClick() {
	config := preset.DoubleClickConfig{User: subject, Resource: keyfuncs.PathValue("key"), Window: time.Hour}
	guard := must(preset.DoubleClick(p.locks, config, presetOptions...))
	p.mux.Handle("POST /click/{key}", httplock.Wrap(guard)(http.HandlerFunc(p.relay)))
}

// addRepairs lets a job run again, and gives a payment the status 201.
func (p *pod) addRepairs() {
	runner := must(once.New(p.locks, "jobs", time.Hour))
	recorder := must(replay.For(p.locks, time.Hour))
	respond := func(w http.ResponseWriter, err error) {
		if err != nil {
			http.Error(w, err.Error(), http.StatusInternalServerError)
		}
	}

	p.mux.HandleFunc("POST /repair/once/{key}", func(w http.ResponseWriter, r *http.Request) {
		respond(w, runner.AllowRetry(r.Context(), r.PathValue("key")))
	})
	p.mux.HandleFunc("POST /repair/payments/{key}/{operation}", func(w http.ResponseWriter, r *http.Request) {
		receipt := replay.Response{Status: http.StatusCreated}
		respond(w, recorder.Resolve(r.Context(), p.locks, r.PathValue("key"), r.PathValue("operation"), receipt))
	})
}
