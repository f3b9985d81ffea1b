"""`python -m dengine_sm.cli`, the same as `dengine-sm`."""

from dengine_sm import cli
from dengine_sm._base.system.first_process import obey_sigterm

if __name__ == "__main__":
    obey_sigterm()
    cli.main(prog_name="dengine-sm")
