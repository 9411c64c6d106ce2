package main

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"net/http"
	"slices"
	"strings"
	"time"
)

// A behaviour is the way in which a user repeats a message.
type behaviour string

const (
	doubleClick     behaviour = "double click"
	retryWithKey    behaviour = "retry with an Idempotency-Key"
	retryWithoutKey behaviour = "retry without an Idempotency-Key"
	reload          behaviour = "reload"
)

var behaviours = []behaviour{doubleClick, retryWithKey, retryWithoutKey, reload}

const (
	clickInterval = 100 * time.Millisecond
	maxPause      = 400 * time.Millisecond
	wholeAnswer   = -1 // as a token limit
)

// errNoStream means that the pod has no stream route, or that no answer is running.
var errNoStream = errors.New("no stream to resume")

// A user sends one message and repeats it once.
type user struct {
	name                string
	behaviour           behaviour
	client              *http.Client
	firstPod, secondPod string
	dropAfter           int           // tokens that arrive before the disconnect
	pause               time.Duration // time from the disconnect to the second request
}

// newUser seeds its choices with n, so every set-up gets the same users.
func newUser(n int, client *http.Client, pods []string) user {
	random := rand.New(rand.NewPCG(uint64(n), 0))
	return user{
		name:      fmt.Sprintf("user-%d", n),
		behaviour: behaviours[n%len(behaviours)],
		client:    client,
		firstPod:  pods[random.IntN(len(pods))],
		secondPod: pods[random.IntN(len(pods))],
		dropAfter: 1 + random.IntN(answerTokens-1),
		pause:     time.Duration(random.Int64N(int64(maxPause))),
	}
}

// run returns nil if the user has received the complete answer.
func (u user) run(ctx context.Context) error {
	act := u.disconnectAndReturn
	if u.behaviour == doubleClick {
		act = u.sendTwice
	}
	if err := act(ctx); err != nil {
		return fmt.Errorf("%s (%s): %w", u.name, u.behaviour, err)
	}
	return nil
}

func (u user) sendTwice(ctx context.Context) error {
	second := make(chan error)
	time.AfterFunc(clickInterval, func() { second <- u.send(ctx, u.secondPod, wholeAnswer) })
	err := u.send(ctx, u.firstPod, wholeAnswer)
	return errors.Join(err, <-second)
}

func (u user) disconnectAndReturn(ctx context.Context) error {
	if err := u.send(ctx, u.firstPod, u.dropAfter); err != nil {
		return err
	}
	time.Sleep(u.pause)
	if u.behaviour == reload {
		if err := u.resume(ctx, u.secondPod); !errors.Is(err, errNoStream) {
			return err
		}
	}
	return u.send(ctx, u.secondPod, wholeAnswer)
}

func (u user) send(ctx context.Context, pod string, limit int) error {
	req, err := http.NewRequestWithContext(ctx, http.MethodPost, pod+"/chat", strings.NewReader(promptOf(u.name)))
	if err != nil {
		return err
	}
	if u.behaviour == retryWithKey {
		req.Header.Set("Idempotency-Key", "message-of-"+u.name)
	}
	return u.receive(req, limit)
}

func (u user) resume(ctx context.Context, pod string) error {
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, pod+"/chat/stream", nil)
	if err != nil {
		return err
	}
	return u.receive(req, wholeAnswer)
}

// receive sends req and checks the answer. It disconnects after limit tokens.
func (u user) receive(req *http.Request, limit int) error {
	req.Header.Set(userHeader, u.name)
	resp, err := u.client.Do(req)
	if err != nil {
		return err
	}
	defer resp.Body.Close()

	if resp.StatusCode == http.StatusNoContent || resp.StatusCode == http.StatusNotFound {
		return errNoStream
	}
	if resp.StatusCode != http.StatusOK {
		return fmt.Errorf("%s %s: %s", req.Method, req.URL.Path, resp.Status)
	}

	var tokens []string
	lines := bufio.NewScanner(resp.Body)
	for lines.Scan() {
		if token, ok := strings.CutPrefix(lines.Text(), "data: "); ok {
			tokens = append(tokens, token)
		}
		if len(tokens) == limit {
			return nil
		}
	}

	if !slices.Equal(tokens, answerFor(u.name)) {
		return fmt.Errorf("wrong or incomplete answer: %d events, ending with %q", len(tokens), tokens[max(0, len(tokens)-1):])
	}
	return lines.Err()
}
