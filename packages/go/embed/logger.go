package embed

import (
	"bytes"
	"encoding/json"
	"maps"
	"slices"
)

// Sugared is what a *zap.SugaredLogger can do, so that this module needs no other.
type Sugared interface {
	Debugw(message string, keysAndValues ...any)
	Infow(message string, keysAndValues ...any)
	Warnw(message string, keysAndValues ...any)
	Errorw(message string, keysAndValues ...any)
}

// NewZapLoggerBuilder returns a Config.ZapLoggerBuilder that gives a *zap.Logger what the member logs, from Config.LogLevel on.
func NewZapLoggerBuilder[S Sugared](logger interface{ Sugar() S }) func(*Config) error {
	return func(config *Config) error {
		config.logger = logger.Sugar()
		return nil
	}
}

// lines hands a log to a logger, line by line.
type lines struct {
	logger Sugared
	begun  []byte // of a line whose end has not come
}

func (l *lines) Write(text []byte) (int, error) {
	l.begun = append(l.begun, text...)
	for {
		line, rest, isWhole := bytes.Cut(l.begun, []byte("\n"))
		if !isWhole {
			return len(text), nil
		}
		l.tell(line)
		l.begun = rest
	}
}

func (l *lines) tell(line []byte) {
	var fields map[string]any
	if err := json.Unmarshal(line, &fields); err != nil {
		// What is wrong with a flag is said before there is a log.
		l.logger.Errorw(string(line))
		return
	}
	message, _ := fields["msg"].(string)
	level := fields["level"]
	// The logger has its own.
	for _, name := range []string{"msg", "level", "ts", "caller"} {
		delete(fields, name)
	}
	var others []any
	for _, name := range slices.Sorted(maps.Keys(fields)) {
		others = append(others, name, fields[name])
	}
	switch level {
	case "debug":
		l.logger.Debugw(message, others...)
	case "info":
		l.logger.Infow(message, others...)
	case "warn":
		l.logger.Warnw(message, others...)
	default:
		// Whatever ends the member does not end the tests.
		l.logger.Errorw(message, others...)
	}
}
