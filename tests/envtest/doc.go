// Package envtest runs controller-runtime's envtest on kelson and on etcd. See README.md.
//
// The tests have the build tag "envtest", because they need kube-apiserver and their dependencies
// take minutes to compile.
package envtest
