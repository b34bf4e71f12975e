#!/bin/sh
# What a container begins with: the given command, with Bitnami's variables made ready for it.
set -eu
. /opt/bitnami/scripts/etcd/env.sh
# Only run.sh applies these.
case "${1##*/} ${2:-}" in
*' --version' | *' --help') ;;
'etcd ' | 'etcd -'* | 'kelson ' | 'kelson -'*)
  advice="remove the command, and set ETCD_ variables in place of its flags"
  [ -z "${ETCD_ROOT_PASSWORD:-}" ] || fail "the command $1 ignores ETCD_ROOT_PASSWORD: $advice"
  case "${ETCD_CONFIG_FILE:-} $*" in *"$configuration"*) ;; *) fail "the command $1 ignores $configuration: $advice" ;; esac ;;
esac
exec "$@"
