package main

import (
	"embed"
	"encoding/json"
	"errors"
	"log"
	"net/http"
	"strings"
)

//go:embed index.html page.js page.css
var page embed.FS

// authenticate returns the ID of the request's user, or "". It accepts two fixed tokens. Replace it with
// your own check, whose IDs must be unique across tenants. A page cannot add a header to a socket, so use a cookie.
//
// For each message of a socket, authenticate gets the handshake's request again, and must look up the login again.
// A single-use ticket would fail there, and a user cached in the request's context would stay logged in.
func authenticate(r *http.Request) string {
	cookie, err := r.Cookie("token")
	if err != nil {
		return ""
	}
	return map[string]string{"ann-token": "ann", "bob-token": "bob"}[cookie.Value]
}

// userOf is like authenticate, but returns "" for an ID that could be a Telegram user's.
func userOf(r *http.Request) string {
	user := authenticate(r)
	if strings.HasPrefix(user, telegramPrefix) {
		return ""
	}
	return user
}

func (s *service) pageRoutes() *http.ServeMux {
	mux := http.NewServeMux()
	mux.Handle("GET /", http.FileServerFS(page))
	mux.Handle("GET /socket", withUser(s.serveSocket)) // no guard: it would hold its key while the socket is open
	mux.Handle("GET /chats/{chat}", withUser(s.serveHistory))
	return mux
}

func withUser(next func(w http.ResponseWriter, r *http.Request, user string)) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		user := userOf(r)
		if user == "" {
			http.Error(w, "Please log in.", http.StatusUnauthorized)
			return
		}
		next(w, r, user)
	}
}

func (s *service) serveHistory(w http.ResponseWriter, r *http.Request, user string) {
	w.Header().Set("Cache-Control", "no-store")

	turns, err := s.history.load(r.Context(), message{User: user, Chat: r.PathValue("chat")})
	if errors.Is(err, errDeleted) {
		http.Error(w, "This chat is deleted.", http.StatusGone)
		return
	}
	if err != nil {
		log.Printf("history not loaded: %q", err)
		http.Error(w, "The history is unavailable.", http.StatusServiceUnavailable)
		return
	}

	w.Header().Set("Content-Type", "application/json")
	_ = json.NewEncoder(w).Encode(turns) // fails only if the client has left
}
