# Runs `etcdctl auth` with its argument, `enable` or `disable`, if that changes anything. After a failure, Kubernetes
# runs this again.
password=$(password)

# This also waits for a new cluster to form.
if answer=$(etcdctl --endpoints="$MEMBER_URLS" --command-timeout=2m user list 2>&1); then
  [ "$1" = enable ] || exit 0
  action=add
  for user in $answer; do
    [ "$user" != root ] || action=passwd
  done
  echo "$password" | ask user "$action" root --interactive=false
  ask auth enable
  exit
fi

case $answer in
  *'user name is empty'*) ;;
  *) echo "$answer" >&2; exit 1 ;;
esac
# This fails if the Secret no longer has the password that etcd knows.
ask user get root
[ "$1" = enable ] || ask auth disable
