package envtest

import (
	"context"
	"fmt"
	"slices"
	"testing"

	apierrors "k8s.io/apimachinery/pkg/api/errors"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	"k8s.io/apimachinery/pkg/runtime/schema"
	"k8s.io/apimachinery/pkg/watch"
	"k8s.io/client-go/dynamic"
	"k8s.io/client-go/rest"
)

const (
	widgetCount = 100
	pageSize    = 30
)

// runWorkload takes custom resources through the life cycle that an operator's tests rely on.
func runWorkload(t *testing.T, config *rest.Config) {
	ctx, cancel := context.WithTimeout(t.Context(), timeout)
	defer cancel()
	client, err := dynamic.NewForConfig(config)
	must(t, err)
	resource := schema.GroupVersionResource{Group: "example.com", Version: "v1", Resource: "widgets"}
	widgets := client.Resource(resource).Namespace("default")

	empty, err := widgets.List(ctx, metav1.ListOptions{})
	must(t, err)
	watcher, err := widgets.Watch(ctx, metav1.ListOptions{ResourceVersion: empty.GetResourceVersion()})
	must(t, err)
	defer watcher.Stop()

	var names []string
	for i := range widgetCount {
		name := fmt.Sprintf("widget-%03d", i)
		names = append(names, name)
		widget, err := widgets.Create(ctx, &unstructured.Unstructured{Object: map[string]any{
			"apiVersion": "example.com/v1",
			"kind":       "Widget",
			"metadata":   map[string]any{"name": name, "finalizers": []any{"example.com/cleanup"}},
		}}, metav1.CreateOptions{})
		must(t, err)
		expectEvent(t, watcher, watch.Added, name)

		widget.Object["status"] = map[string]any{"ready": true}
		_, err = widgets.UpdateStatus(ctx, widget, metav1.UpdateOptions{})
		must(t, err)
		expectEvent(t, watcher, watch.Modified, name)
		if _, err := widgets.Update(ctx, widget, metav1.UpdateOptions{}); !apierrors.IsConflict(err) {
			t.Fatalf("stale update of %s: got %v, want a conflict", name, err)
		}
	}

	// The list stays consistent although each page is deleted before the next is read.
	var listed []string
	for options := (metav1.ListOptions{Limit: pageSize}); ; {
		page, err := widgets.List(ctx, options)
		must(t, err)
		for _, item := range page.Items {
			name := item.GetName()
			listed = append(listed, name)
			must(t, widgets.Delete(ctx, name, metav1.DeleteOptions{}))
			terminating := expectEvent(t, watcher, watch.Modified, name)
			terminating.SetFinalizers(nil)
			_, err = widgets.Update(ctx, terminating, metav1.UpdateOptions{})
			must(t, err)
			expectEvent(t, watcher, watch.Deleted, name)
		}
		if options.Continue = page.GetContinue(); options.Continue == "" {
			break
		}
	}
	if !slices.Equal(listed, names) {
		t.Fatalf("listed %v, want %v", listed, names)
	}
}

func expectEvent(t *testing.T, watcher watch.Interface, kind watch.EventType, name string) *unstructured.Unstructured {
	t.Helper()
	event := <-watcher.ResultChan()
	object, ok := event.Object.(*unstructured.Unstructured)
	if !ok || event.Type != kind || object.GetName() != name {
		t.Fatalf("got event %v, want %s %s", event, kind, name)
	}
	return object
}
