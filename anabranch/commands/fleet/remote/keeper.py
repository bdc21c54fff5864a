"""The earlier name of `launch/ssh/remote/keeper.py`."""

from anabranch.launch.ssh.remote.keeper import main

if __name__ == "__main__":
    main()
