<!-- What needs KVM, control groups or a real network to run. This machine is only defined, and moves while it is off. -->
<domain type='qemu'>
  <name>defined</name><uuid>6a1f0c1e-5d0c-4a39-9c52-0b8f6ad1c102</uuid>
  <memory unit='MiB'>64</memory><vcpu>1</vcpu><iothreads>1</iothreads>
  <blkiotune><weight>500</weight></blkiotune>
  <memtune>
    <hard_limit unit='GiB'>2</hard_limit><soft_limit unit='GiB'>1</soft_limit><swap_hard_limit unit='GiB'>3</swap_hard_limit>
  </memtune>
  <memoryBacking><discard/></memoryBacking>
  <cputune>
    <shares>512</shares><period>100000</period><quota>50000</quota>
    <global_period>100000</global_period><global_quota>50000</global_quota>
    <emulator_period>100000</emulator_period><emulator_quota>50000</emulator_quota>
    <iothread_period>100000</iothread_period><iothread_quota>50000</iothread_quota>
    <vcpupin vcpu='0' cpuset='0'/><emulatorpin cpuset='0'/><iothreadpin iothread='1' cpuset='0'/>
  </cputune>
  <numatune><memory mode='preferred' placement='static' nodeset='0'/><memnode cellid='0' mode='preferred' nodeset='0'/></numatune>
  <os firmware='efi'>
    <type arch='x86_64' machine='q35'>hvm</type><boot dev='hd'/>
    <firmware><feature enabled='no' name='enrolled-keys'/></firmware>
  </os>
  <features>
    <acpi/><apic eoi='on'/><viridian/><privnet/><pvspinlock state='on'/>
    <hyperv mode='custom'>
      <relaxed state='on'/><vapic state='on'/><spinlocks state='on' retries='8191'/><vpindex state='on'/>
      <runtime state='on'/><synic state='on'/><stimer state='on'><direct state='on'/></stimer><reset state='on'/>
      <vendor_id state='on' value='A vendor'/><frequencies state='on'/><reenlightenment state='on'/>
      <tlbflush state='on'/><ipi state='on'/><evmcs state='on'/><avic state='on'/>
    </hyperv>
    <kvm>
      <hidden state='on'/><hint-dedicated state='off'/><poll-control state='on'/><pv-ipi state='off'/>
      <dirty-ring state='on' size='4096'/>
    </kvm>
  </features>
  <cpu mode='maximum' migratable='on'><numa><cell id='0' cpus='0' memory='64' unit='MiB'/></numa></cpu>
  <clock offset='timezone' timezone='Europe/Paris'>
    <timer name='hypervclock' present='yes'/><timer name='tsc' frequency='2000000000' mode='native'/>
  </clock>
  <perf><event name='cpu_cycles' enabled='yes'/></perf>
  <devices>
    <disk type='file' device='disk'>
      <driver name='qemu' type='raw'/><source file='/var/lib/libvirt/images/e.img'/><target dev='sda' bus='sata'/>
      <geometry cyls='16' heads='16' secs='32'/>
    </disk>
    <controller type='usb' index='0' model='ich9-ehci1'/>
    <controller type='usb' index='0' model='ich9-uhci1'><master startport='0'/></controller>
    <controller type='pci' index='10' model='pcie-expander-bus'><target busNr='200'><node>0</node></target></controller>
    <controller type='pci' index='8' model='dmi-to-pci-bridge'/>
    <controller type='pci' index='9' model='pci-bridge'><target chassisNr='9'/></controller>
    <interface type='bridge' trustGuestRxFilters='yes'>
      <source bridge='lo'/><target dev='tap-defined'/><model type='virtio'/><driver queues='2'/>
      <guest dev='eth7'/><mtu size='1400'/><port isolated='no'/><rom bar='off'/>
      <tune><sndbuf>1600</sndbuf></tune><coalesce><rx><frames max='7'/></rx></coalesce>
      <teaming type='persistent'/>
      <vlan trunk='yes'><tag id='42' nativeMode='untagged'/><tag id='43'/></vlan>
      <bandwidth><inbound average='1000' peak='5000' burst='1024'/><outbound average='128'/></bandwidth>
      <virtualport type='openvswitch'>
        <parameters interfaceid='09b11c53-8b5c-4eeb-8f00-d84eaa0aaa4f' profileid='web'/>
      </virtualport>
    </interface>
    <channel type='qemu-vdagent'>
      <source><clipboard copypaste='yes'/><mouse mode='client'/></source><target type='virtio' name='com.redhat.spice.0'/>
    </channel>
    <graphics type='spice' autoport='yes'><channel name='main' mode='insecure'/></graphics>
    <sound model='usb' multichannel='yes'/>
    <video><model type='qxl' ram='65536' vram='65536' vram64='65536' vgamem='16384'/></video>
    <tpm model='tpm-crb'>
      <backend type='emulator' version='2.0' persistent_state='yes' debug='1'>
        <active_pcr_banks><sha1/><sha256/><sha384/><sha512/></active_pcr_banks>
      </backend>
    </tpm>
  </devices>
</domain>
