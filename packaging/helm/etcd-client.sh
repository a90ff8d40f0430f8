# The beginning of the two other scripts for etcd. They have only the shell's own commands, and `etcdctl`.

# Prints the password in the file with which the servers log in. Other characters may have a meaning in YAML.
password() {
  user= password=
  while IFS=' ' read -r name value || [ -n "$name" ]; do
    case $name in
      user:) user=$value ;;
      password:) password=$value ;;
    esac
  done < "$CREDENTIALS"
  case $user:$password in
    root: | root:*[!A-Za-z0-9+/=._-]*) ;;
    root:*) echo "$password"; return ;;
  esac
  echo "$CREDENTIALS must have the lines 'user: root' and 'password: PASSWORD', with only letters, digits and +/=._- in the password" >&2
  return 1
}

# While etcd requires no credentials, etcdctl does without them.
ask() {
  login=
  [ -z "$CREDENTIALS" ] || login=root:$(password) || return
  ETCDCTL_USER=$login etcdctl --endpoints="$MEMBER_URLS" --dial-timeout=3s --command-timeout=5s "$@"
}

