<!-- What an emulated guest can run with on a host without control groups. An older libvirt ignores the newer parts. -->
<domain type='qemu'>
  <name>running</name><uuid>6a1f0c1e-5d0c-4a39-9c52-0b8f6ad1c101</uuid><genid/>
  <title>A title</title><description>A text</description>
  <metadata><t:owner xmlns:t='urn:test'>Ada</t:owner></metadata>
  <maxMemory slots='4' unit='GiB'>2</maxMemory>
  <memory unit='MiB' dumpCore='off'>96</memory><currentMemory unit='MiB'>96</currentMemory>
  <memoryBacking>
    <nosharepages/><source type='memfd'/><access mode='private'/><allocation mode='ondemand' threads='1'/>
  </memoryBacking>
  <vcpu placement='static' current='1' cpuset='0'>2</vcpu>
  <vcpus><vcpu id='0' enabled='yes' hotpluggable='no' order='1'/><vcpu id='1' enabled='no' hotpluggable='yes'/></vcpus>
  <iothreads>1</iothreads>
  <iothreadids>
    <iothread id='1' thread_pool_min='1' thread_pool_max='8'><poll max='1000' grow='2' shrink='2'/></iothread>
  </iothreadids>
  <defaultiothread thread_pool_min='1' thread_pool_max='8'/>
  <sysinfo type='smbios'>
    <bios><entry name='vendor'>A</entry></bios><system><entry name='product'>B</entry></system>
    <baseBoard><entry name='serial'>C</entry></baseBoard><chassis><entry name='sku'>D</entry></chassis>
    <oemStrings><entry>E</entry></oemStrings>
  </sysinfo>
  <sysinfo type='fwcfg'><entry name='opt/org.example/name'>F</entry></sysinfo>
  <os>
    <type arch='x86_64' machine='q35'>hvm</type>
    <bootmenu enable='no' timeout='1'/><bios useserial='yes' rebootTimeout='-1'/><smbios mode='sysinfo'/>
  </os>
  <features>
    <acpi/><apic/><pae/><hap state='on'/><pmu state='off'/><vmport state='off'/><vmcoreinfo state='on'/>
    <smm state='on'><tseg unit='MiB'>2</tseg></smm><ioapic driver='qemu'/>
    <tcg><tb-cache unit='MiB'>16</tb-cache></tcg>
  </features>
  <cpu mode='custom' match='exact' check='none'>
    <model fallback='forbid' vendor_id='GenuineIntel'>qemu64</model><vendor>Intel</vendor>
    <topology sockets='2' dies='1' clusters='1' cores='1' threads='1'/>
    <feature policy='disable' name='svm'/><cache level='3' mode='emulate'/><maxphysaddr mode='emulate' bits='40'/>
    <numa>
      <cell id='0' cpus='0-1' memory='64' unit='MiB' memAccess='private' discard='no'>
        <distances><sibling id='0' value='10'/></distances>
        <cache level='1' associativity='direct' policy='writeback'><size value='8' unit='KiB'/><line value='8' unit='B'/></cache>
      </cell>
      <interconnects>
        <latency initiator='0' target='0' type='access' value='5'/>
        <latency initiator='0' target='0' cache='1' type='access' value='5'/>
        <bandwidth initiator='0' target='0' type='access' value='204800' unit='KiB'/>
        <bandwidth initiator='0' target='0' cache='1' type='access' value='204800' unit='KiB'/>
      </interconnects>
    </numa>
  </cpu>
  <clock offset='variable' adjustment='60' basis='utc'>
    <timer name='rtc' track='guest' tickpolicy='catchup'><catchup threshold='123' slew='120' limit='10000'/></timer>
    <timer name='hpet' present='no'/>
  </clock>
  <on_poweroff>destroy</on_poweroff><on_reboot>restart</on_reboot><on_crash>destroy</on_crash>
  <on_lockfailure>poweroff</on_lockfailure>
  <pm><suspend-to-mem enabled='no'/><suspend-to-disk enabled='no'/></pm>
  <perf><event name='cpu_clock' enabled='no'/></perf>
  <devices>
    <emulator>/usr/bin/qemu-system-x86_64</emulator>
    <disk type='file' device='disk' model='virtio-non-transitional' snapshot='no'>
      <driver name='qemu' type='raw' iommu='on' ats='on' packed='on' page_per_vq='on'/>
      <source file='/var/lib/libvirt/images/a.img' startupPolicy='mandatory'/><backingStore/>
      <target dev='vda' bus='virtio'/><serial>first</serial><boot order='1'/><alias name='ua-first'/>
      <geometry cyls='16' heads='16' secs='32'/>
      <blockio logical_block_size='512' physical_block_size='4096' discard_granularity='4096'/>
      <iotune>
        <total_bytes_sec>90000000</total_bytes_sec><total_bytes_sec_max>99000000</total_bytes_sec_max>
        <total_bytes_sec_max_length>2</total_bytes_sec_max_length>
        <total_iops_sec>9000</total_iops_sec><total_iops_sec_max>9900</total_iops_sec_max>
        <total_iops_sec_max_length>2</total_iops_sec_max_length>
        <size_iops_sec>4096</size_iops_sec><group_name>slow</group_name>
      </iotune>
    </disk>
    <disk type='file' device='disk'>
      <driver name='qemu' type='raw'/><source file='/var/lib/libvirt/images/b.img'/>
      <target dev='sda' bus='scsi' rotation_rate='1' dpofua='on'/>
      <wwn>5000c50015ea71ac</wwn><vendor>Vendor</vendor><product>Product</product>
      <address type='drive' controller='0' bus='0' target='0' unit='0'/>
      <iotune>
        <read_bytes_sec>90000000</read_bytes_sec><read_bytes_sec_max>99000000</read_bytes_sec_max>
        <write_bytes_sec>90000000</write_bytes_sec><write_bytes_sec_max>99000000</write_bytes_sec_max>
        <read_iops_sec>9000</read_iops_sec><read_iops_sec_max>9900</read_iops_sec_max>
        <write_iops_sec>9000</write_iops_sec><write_iops_sec_max>9900</write_iops_sec_max>
        <read_bytes_sec_max_length>2</read_bytes_sec_max_length><write_bytes_sec_max_length>2</write_bytes_sec_max_length>
        <read_iops_sec_max_length>2</read_iops_sec_max_length><write_iops_sec_max_length>2</write_iops_sec_max_length>
      </iotune>
    </disk>
    <disk type='file' device='disk'>
      <driver name='qemu' type='raw'/><source file='/var/lib/libvirt/images/c.img'/><target dev='sdb' bus='sata'/>
    </disk>
    <disk type='file' device='disk'>
      <driver name='qemu' type='raw'/><source file='/var/lib/libvirt/images/d.img'/>
      <target dev='sdc' bus='usb' removable='on'/>
    </disk>
    <disk type='file' device='disk'>
      <driver name='qemu' type='raw'/><source file='/var/lib/libvirt/images/read-only.img'/>
      <target dev='vdb' bus='virtio'/><readonly/><shareable/>
    </disk>
    <disk type='file' device='cdrom'><driver name='qemu' type='raw'/><target dev='sdd' bus='sata' tray='closed'/></disk>
    <disk type='file' device='floppy'><driver name='qemu' type='raw'/><target dev='fda' bus='fdc'/></disk>
    <controller type='pci' index='0' model='pcie-root'><pcihole64 unit='GiB'>4</pcihole64></controller>
    <controller type='pci' index='1' model='pcie-root-port'>
      <model name='pcie-root-port'/><target chassis='1' port='0x30' hotplug='on' memReserve='8192'/>
      <address type='pci' domain='0' bus='0' slot='6' function='0' multifunction='on'/>
    </controller>
    <controller type='scsi' model='virtio-scsi'>
      <driver queues='2' cmd_per_lun='8' max_sectors='512' ioeventfd='on' iothread='1'/>
    </controller>
    <controller type='virtio-serial' ports='8' vectors='4'/>
    <controller type='usb' model='qemu-xhci' ports='8'/>
    <interface type='user'>
      <mac address='52:54:00:00:00:01' type='static' check='no'/><model type='virtio'/><link state='down'/>
      <rom enabled='no'/><acpi index='7'/><ip family='ipv4' address='10.0.3.0' prefix='24'/>
      <driver name='qemu' rx_queue_size='256' tx_queue_size='256' txmode='timer' ioeventfd='on' event_idx='off' rss='off' rss_hash_report='off'>
        <host csum='off' gso='off' tso4='off' tso6='off' ecn='off' ufo='off' mrg_rxbuf='off'/><guest csum='off'/>
      </driver>
    </interface>
    <serial type='pty'><target type='isa-serial' port='0'><model name='isa-serial'/></target></serial>
    <serial type='null'/>
    <parallel type='pty'><target port='0'/></parallel>
    <console type='pty'><target type='virtio'/></console>
    <channel type='unix'><target type='virtio' name='org.example.socket'/></channel>
    <channel type='spicevmc'><target type='virtio' name='com.redhat.spice.0'/></channel>
    <channel type='spiceport'><source channel='org.example.port'/><target type='virtio' name='org.example.port'/></channel>
    <smartcard mode='passthrough' type='spicevmc'/>
    <input type='tablet' bus='virtio' model='virtio'><driver iommu='on'/></input>
    <graphics type='vnc' sharePolicy='ignore' powerControl='yes' keymap='de'><listen type='none'/><audio id='1'/></graphics>
    <graphics type='spice' passwd='word' passwdValidTo='2037-01-01T00:00:00' connected='keep' defaultMode='any'>
      <listen type='none'/><image compression='off'/><jpeg compression='never'/><zlib compression='never'/>
      <playback compression='off'/><streaming mode='off'/><mouse mode='client'/><clipboard copypaste='no'/>
      <filetransfer enable='no'/><gl enable='no'/>
    </graphics>
    <sound model='ich9'><codec type='micro'/><audio id='1'/></sound>
    <audio id='1' type='none' timerPeriod='10000'>
      <input mixingEngine='yes' fixedSettings='yes' voices='1' bufferLength='20000'>
        <settings frequency='44100' channels='2' format='s16'/>
      </input>
      <output mixingEngine='yes'/>
    </audio>
    <video>
      <driver name='qemu'/>
      <model type='virtio' heads='1' primary='yes' device='virtio-vga' edid='on' blob='off'>
        <acceleration accel3d='no'/><resolution x='800' y='600'/>
      </model>
    </video>
    <redirdev bus='usb' type='spicevmc'><boot order='2'/></redirdev>
    <redirfilter><usbdev class='0x08' vendor='0x1234' product='0xbeef' version='2.56' allow='yes'/></redirfilter>
    <hub type='usb'/><watchdog model='i6300esb' action='reset'/><panic model='isa'><address type='isa' iobase='0x505'/></panic>
    <memballoon model='virtio' autodeflate='on' freePageReporting='on'><stats period='10'/><driver iommu='on'/></memballoon>
    <rng model='virtio'><rate bytes='1024' period='1000'/><backend model='builtin'/><driver iommu='on'/></rng>
    <iommu model='intel'><driver intremap='on' caching_mode='on' eim='off' iotlb='on' aw_bits='48' dma_translation='on'/></iommu>
    <memory model='dimm' access='private' discard='no'><target><size unit='MiB'>16</size><node>0</node></target></memory>
    <memory model='virtio-mem'>
      <target dynamicMemslots='no'>
        <size unit='MiB'>16</size><node>0</node><block unit='MiB'>2</block><requested unit='MiB'>0</requested>
      </target>
    </memory>
  </devices>
</domain>
