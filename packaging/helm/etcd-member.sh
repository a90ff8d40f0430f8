# Runs its arguments, which start etcd. A member whose volume is empty first replaces its former self in the cluster,
# because it has forgotten its votes. After a failure, Kubernetes runs this again.
[ ! -d /data/etcd/member/wal ] || exec "$@"

# Nobody answers in a new cluster. In any other, etcd refuses to form it a second time.
members=$(ask member list) || exec "$@"

own_id= own_name= own_client_url= cluster="$POD_NAME=$PEER_URL"
IFS='
'
for member in $members; do
  # The columns are the id, the status, the name, the peer URL and the client URL.
  id=${member%%,*} rest=${member#*, *, }
  name=${rest%%,*} rest=${rest#*, }
  peer_url=${rest%%,*} rest=${rest#*, }
  if [ "$peer_url" = "$PEER_URL" ]; then
    own_id=$id own_name=$name own_client_url=${rest%%,*}
  else
    cluster="$cluster,${name:-$id}=$peer_url"
  fi
done

if [ -n "$own_client_url" ]; then
  ask member remove "$own_id"
  own_id=
elif [ -n "$own_name" ]; then
  # This is one of the first members, and it has never run.
  exec "$@"
fi
[ -n "$own_id" ] || ask member add "$POD_NAME" --peer-urls="$PEER_URL"
exec "$@" --initial-cluster-state=existing --initial-cluster="$cluster"
