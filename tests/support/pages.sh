# What a page's `<!-- given: … -->` may call, to bring the page's own cluster into the state that an example needs.

declare -A pid_of

# A cluster is on loopback, unless the page has opted out of TLS and authentication: then it is at 10.0.0.1.
init() {
  kvctl init --nodes "$1" ${KVSTORE_INSECURE:+--host 10.0.0.1}
}

# The client address of a node in cluster.yaml.
address_of() {
  grep -oP "id: $1, client: \"\K[^\"]+" cluster.yaml
}

ready() {
  local node
  for node; do
    until curl -s -o /dev/null "http://$(address_of "$node")/readyz" 2>/dev/null; do sleep 0.2; done
  done
}

# Starts nodes and waits for them. Without a cluster.yaml they found a new cluster.
start() {
  local node
  [[ -e cluster.yaml ]] || init $#
  for node; do
    kvstored --config cluster.yaml --node "$node" --data "var/lib/kvstore/$node" 2>>"$node.log" &
    pid_of[$node]=$!
  done
  ready "$@"
  KVCTL_ENDPOINTS=$(address_of n1)
  export KVCTL_ENDPOINTS
}

# reload NODE: has it read its certificates again, and waits for that.
reload() {
  local before
  before=$(wc -l <"$1.log")
  kill -HUP "${pid_of[$1]}"
  until tail -n +"$((before + 1))" "$1.log" | grep 'was read again' >/dev/null; do sleep 0.2; done
}

is_member() {
  kvctl node ls | grep "^$1 .*member" >/dev/null
}

join() {
  kvstored --join "$(address_of n1)" --node "$1" --data "var/lib/kvstore/$1" 2>>"$1.log" &
  until is_member "$1"; do sleep 0.2; done
}

crash() {
  local node
  for node; do
    kill -KILL "${pid_of[$node]}"
    wait "${pid_of[$node]}" || true
  done
}

# damage SHARD NODE: spoils a file of the replica's tablet, and waits for the quarantine.
damage() {
  crash "$2"
  echo nonsense | tee "var/lib/kvstore/$2/tablets/$1"-*/CURRENT
  start "$2"
  until kvctl shard ls | grep "^$1 .*quarantined"; do sleep 0.2; done
}

# recorded DIRECTORY: waits until `kvctl backup follow` has a moment there with all writes so far.
recorded() {
  local after newest
  after=$(date -u -d '+2 seconds' +%FT%T)
  until newest=$(kvctl backup inspect "$1" 2>/dev/null | grep -oP '^newest +\K.*') && [[ $newest > $after ]]; do
    sleep 1
  done
}

# found NAME HOST: starts another cluster, of one node, in a directory of its own.
found() {
  mkdir "$1"
  cd "$1"
  kvctl init --name "$1" --nodes 1 --host "$2"
  kvstored --config cluster.yaml --node n1 --data n1 2>>n1.log &
  ready n1
  cd ..
}

# Before `start n1`: gives that node the etcd and Redis ports, at their clients' default addresses.
with_ports() {
  init 1
  sed -i 's/{id: n1, .*zone: a/&, etcd: "127.0.0.1:2379", resp: "127.0.0.1:6379"/' cluster.yaml
}
