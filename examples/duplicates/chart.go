package main

import (
	"bytes"
	_ "embed"
	"os"
	"text/template"
)

//go:embed chart.svg.tmpl
var chartSource string

var chartTemplate = template.Must(template.New("chart").Parse(chartSource))

// Sizes in pixels.
const (
	longestBar = 400
	rowHeight  = 44
)

type bar struct {
	Name  string
	Ratio float64
	Calls int64

	Y, Width, NeededWidth int
}

// writeChart draws one bar for each result, on an axis that starts at zero.
func writeChart(path string, users int, results []result) error {
	highest := 1.0
	for _, r := range results {
		highest = max(highest, r.ratio())
	}
	scale := longestBar / highest

	chart := struct {
		Users, Pods int
		Bars        []bar
	}{Users: users, Pods: podCount}
	for i, r := range results {
		chart.Bars = append(chart.Bars, bar{
			Name: r.setup, Ratio: r.ratio(), Calls: r.calls,
			Y: i * rowHeight, Width: int(r.ratio() * scale), NeededWidth: int(scale),
		})
	}

	var svg bytes.Buffer
	if err := chartTemplate.Execute(&svg, chart); err != nil {
		return err
	}
	return os.WriteFile(path, svg.Bytes(), 0o644)
}
