"""`cargo xtask soak rolling-upgrade` is the run `upgrade`."""

import upgrade

if __name__ == "__main__":
    upgrade.main()
