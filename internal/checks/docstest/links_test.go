package docstest_test

import (
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
)

var (
	markdownLink = regexp.MustCompile(`\]\(([^)\s]+)\)`)
	heading      = regexp.MustCompile(`(?m)^#+ (.+)$`)
	dropped      = regexp.MustCompile(`[^\p{L}\p{N}_ -]`) // from a heading's anchor

	// These links can end a sentence, so a match never ends with a period.
	repositoryLink = regexp.MustCompile(`https://github\.com/reqlock/reqlock/(?:blob|tree)/main/([\w./-]*\w)(?:#([\w-]+))?`)
	referenceLink  = regexp.MustCompile(`https://pkg\.go\.dev/github\.com/reqlock/reqlock([\w/-]*)(?:#([\w.-]*\w))?`)
	pageMention    = regexp.MustCompile(` (docs/[\w/-]+\.md)(?:#([\w-]+))?`)

	internalTestFile = regexp.MustCompile(`\binternal/[\w./-]+(_test\.go|\.test\.m?js)\b`)
	contributorsPage = regexp.MustCompile(`^(CONTRIBUTING\.md|docs/contributing/|internal/)`)
)

// TestDocsRelativeLinks checks the links from one page to another page or to a file.
func TestDocsRelativeLinks(t *testing.T) {
	t.Chdir("../../..")
	known := pageAnchors{}

	for _, page := range glob(t, pages...) {
		prose := code.ReplaceAllString(read(t, page), "")
		for _, to := range markdownLink.FindAllStringSubmatch(prose, -1) {
			if strings.Contains(to[1], "://") {
				continue
			}

			target := page
			path, anchor, _ := strings.Cut(to[1], "#")
			if path != "" {
				target = filepath.Join(filepath.Dir(page), path)
			}
			known.assertResolves(t, page, target, anchor)
		}
	}
}

// Code in a test file can depend on the rest of its package, so a user's copy may not compile.
func TestDocsSendNoUserToAnInternalTestFile(t *testing.T) {
	t.Chdir("../../..")
	usersPages := slices.DeleteFunc(glob(t, pages...), contributorsPage.MatchString)

	for _, page := range usersPages {
		for _, file := range internalTestFile.FindAllString(read(t, page), -1) {
			t.Errorf("%s: refers to %s: put the code on the page, inside <details> if few readers need it", page, file)
		}
	}
}

// TestDocsLinksIntoTheManual checks the addresses and paths of pages in comments, strings and alerts.
// Released versions have these links too, so restore a missing heading instead of changing its link.
func TestDocsLinksIntoTheManual(t *testing.T) {
	t.Chdir("../../..")
	known := pageAnchors{}

	for _, file := range filesWithLinks(t) {
		text := read(t, file)
		links := slices.Concat(repositoryLink.FindAllStringSubmatch(text, -1), pageMention.FindAllStringSubmatch(text, -1))
		for _, to := range links {
			known.assertResolves(t, file, to[1], to[2])
		}
	}
}

// TestDocsLinksIntoTheGoReference checks that each link to pkg.go.dev names a package of this module,
// and an anchor on that package's page.
func TestDocsLinksIntoTheGoReference(t *testing.T) {
	t.Chdir("../../..")
	known := map[string][]string{}

	for _, file := range filesWithLinks(t) {
		for _, to := range referenceLink.FindAllStringSubmatch(read(t, file), -1) {
			dir, anchor := "."+to[1], to[2]
			if known[dir] == nil {
				known[dir] = referenceAnchors(t, dir)
			}

			if known[dir] == nil {
				t.Errorf("%s: no such package: %s", file, to[0])
			} else if anchor != "" && !slices.Contains(known[dir], anchor) {
				t.Errorf("%s: no such identifier, Example or heading: %s", file, to[0])
			}
		}
	}
}

func filesWithLinks(t *testing.T) []string {
	t.Helper()
	return slices.Concat(glob(t, pages...), goFiles(t, "."), glob(t, "examples/observability/alerts.yml", "browser/reqlock.js"))
}

// pageAnchors caches the anchors of each page, by its path.
type pageAnchors map[string][]string

// assertResolves checks that the file target exists, and that it has the anchor unless that is empty.
func (a pageAnchors) assertResolves(t *testing.T, from, target, anchor string) {
	t.Helper()
	_, err := os.Stat(target)
	if !assert.NoError(t, err, from) || anchor == "" {
		return
	}

	if a[target] == nil {
		a[target] = anchors(read(t, target))
	}
	if !slices.Contains(a[target], anchor) {
		t.Errorf("%s: no such heading: %s#%s", from, target, anchor)
	}
}

// anchors returns the anchors that GitHub gives to the headings of a page.
func anchors(text string) (all []string) {
	for _, h := range heading.FindAllStringSubmatch(code.ReplaceAllString(text, ""), -1) {
		all = append(all, strings.ReplaceAll(dropped.ReplaceAllString(strings.ToLower(h[1]), ""), " ", "-"))
	}
	return all
}
