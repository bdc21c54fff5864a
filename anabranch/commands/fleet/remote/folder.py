"""The earlier name of `launch/ssh/remote/folder.py`."""

from anabranch.launch.ssh.remote.folder import main

if __name__ == "__main__":
    main()
